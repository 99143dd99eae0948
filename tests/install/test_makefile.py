"""When `make` sets up an existing environment again."""

import shutil
import subprocess
from pathlib import Path

import pytest

MAKEFILE = Path(__file__).parents[2] / "Makefile"
INSTALLED = ("pyproject.toml", "constraints.txt", "tools/setup.sh", ".venv/.ready", ".venv/.ready-dev")


@pytest.mark.parametrize(
    ("arguments", "has_corpus", "again"),
    [
        ("install", True, False),
        ("install", False, True),
        ("setup", False, True),
        ("status", False, False),  # must work without a package index
        ("install TORCH_INDEX=file:///cu126", True, True),
    ],
)
def test_setup_runs_again_only_when_needed(tmp_path, arguments, has_corpus, again):
    for name in (*INSTALLED, "data/stdlib/index.json") if has_corpus else INSTALLED:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    command = [shutil.which("make"), "--dry-run", "-f", MAKEFILE, *arguments.split()]
    planned = subprocess.check_output(command, cwd=tmp_path, env={}, text=True)
    assert ("tools/setup.sh" in planned) == again
