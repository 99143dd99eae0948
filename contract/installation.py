"""This installation of ciuic: how its child processes are started."""

import sys
from pathlib import Path

HOME = Path(__file__).parents[1]


def module_command(module: str, *arguments: object) -> list[str]:
    """`python -m MODULE` for one of ciuic's modules, whatever PYTHONPATH and the working directory hold."""
    return [sys.executable, "-P", str(HOME / "ciuic_bootstrap.py"), "-m", module, *map(str, arguments)]
