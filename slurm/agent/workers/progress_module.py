"""Makes `ciuic_progress` importable for a custom training script whose environment has no ciuic."""

import os
from collections.abc import Mapping
from pathlib import Path

from contract import files
from contract.installation import HOME

_FILE = "ciuic_progress.py"


def supply(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Copy the module into `folder` and return the environment with that folder last on PYTHONPATH.

    A copy exposes nothing else of ciuic's environment, and the script's Python writes no bytecode there.
    """
    if not (folder / _FILE).exists():
        folder.mkdir(exist_ok=True)
        files.create_file(folder / _FILE, (HOME / _FILE).read_bytes())
    entries = filter(None, [environment.get("PYTHONPATH"), str(folder)])
    return {**environment, "PYTHONPATH": os.pathsep.join(entries)}
