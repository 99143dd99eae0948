"""Where a script's job writes its errors. Slurm puts its own messages about the job's end into that file."""

import json
import os
from pathlib import Path

from ciuic.formats.layout import AttemptDir
from ciuic.system import files

_TAIL = 16_384


def record(place: AttemptDir, path: Path, offset: int) -> None:
    """From `offset` on, the file belongs to the current start of the script."""
    files.replace_file(_pointer(place), json.dumps({"path": str(path), "offset": offset}).encode())


def last_lines(place: AttemptDir) -> list[str]:
    """The end of that part; [] for other jobs, and if the user has removed the file."""
    try:
        pointer = files.read_json(_pointer(place)) or {}
        return _tail(Path(pointer["path"]), pointer["offset"])
    except (OSError, KeyError, ValueError):
        return []


def launch_lines(place: AttemptDir, task: int = 0) -> list[str]:
    """The end of a task's output. The first task's is also srun's and that of the job's shell."""
    return [line for path in sorted(place.submission.glob(f"*_{task}_log.out")) for line in _tail(path)]


def _tail(path: Path, offset: int = 0) -> list[str]:
    with path.open("rb") as file:
        cut = file.seek(max(offset, os.fstat(file.fileno()).st_size - _TAIL)) > offset
        # The rest of a cut line may be the rest of a secret, which masking would not recognize.
        return file.read(_TAIL).decode(errors="replace").splitlines()[cut:]


def _pointer(place: AttemptDir) -> Path:
    return place.submission / "error-file.json"
