"""Where a script's job writes its errors. Slurm puts its own messages about the job's end into that file."""

import json
import os
from pathlib import Path

from contract import files
from contract.layout import AttemptDir

_TAIL = 16_384


def record(place: AttemptDir, path: Path, offset: int) -> None:
    """From `offset` on, the file belongs to the current start of the script."""
    files.replace_file(_pointer(place), json.dumps({"path": str(path), "offset": offset}).encode())


def last_lines(place: AttemptDir) -> list[str]:
    """The end of that part; [] for other jobs, and if the user has removed the file."""
    try:
        pointer = files.read_json(_pointer(place)) or {}
        with Path(pointer["path"]).open("rb") as file:
            file.seek(max(pointer["offset"], os.fstat(file.fileno()).st_size - _TAIL))
            return file.read(_TAIL).decode(errors="replace").splitlines()
    except (OSError, KeyError, ValueError):
        return []


def launch_lines(place: AttemptDir) -> list[str]:
    """The end of the output of the job's shell, which is also srun's and the first task's."""
    return _task_lines(place, 0)


def _task_lines(place: AttemptDir, task: int) -> list[str]:
    found: list[str] = []
    for path in sorted(place.submission.glob(f"*_{task}_log.out")):
        with path.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL))
            found += file.read(_TAIL).decode(errors="replace").splitlines()
    return found


def _pointer(place: AttemptDir) -> Path:
    return place.submission / "error-file.json"
