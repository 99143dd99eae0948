"""Whether a run directory is the one that its jobs were submitted from, or a copy of it, or was moved.

Jobs know their run by path and by name. A copy has the same job records as its original, so acting on it would cancel
the original's job or start a second one. None of this depends on an intact journal.
"""

import contextlib
import json
import os
import shlex
import socket
import tomllib
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ciuic.formats.layout import RUN_ID, RunDir
from ciuic.slurm.job import read_job
from ciuic.system import files

VERSION = 1


class Kind(StrEnum):
    ORIGINAL = "original"  # also under another mount path, or moved within a file system under its name
    LINK = "link"  # a symbolic link with another name
    COPY = "copy"
    MOVED = "moved"  # renamed or restored, and no original is left


@dataclass(frozen=True, kw_only=True)
class Location:
    """`origin`: the directory that the jobs belong to. It need not exist."""

    kind: Kind
    origin: RunDir


@dataclass(frozen=True, kw_only=True)
class _Record:
    """`inode` is 0 for a run of a release that did not record its location."""

    path: Path
    inode: int = 0
    host: str = ""


def record_location(run: RunDir) -> None:
    """From now on the run's jobs belong to this directory, under this path."""
    value = {"path": str(run.path), "inode": run.path.stat().st_ino, "host": socket.gethostname()}
    files.replace_file(run.location, json.dumps({"version": VERSION, **value}).encode())


def locate(run: RunDir) -> Location:
    """Reads a few small files and changes nothing."""
    record = _read_record(run) or _infer_record(run)
    origin, same_name = RunDir(path=record.path), record.path.name == run.run_id
    if origin == run or _same_directory(origin, run):
        linked = not same_name and run.path.is_symlink()
        kind = Kind.ORIGINAL if same_name else Kind.LINK if linked else Kind.MOVED
        return Location(kind=kind, origin=origin)
    if _holds_run(origin):
        return Location(kind=Kind.ORIGINAL if _is_independent(run, record) else Kind.COPY, origin=origin)
    if record.inode == _inode(run.path):
        return Location(kind=Kind.ORIGINAL if same_name else Kind.MOVED, origin=origin)
    if original := _find_original(run, record):
        return Location(kind=Kind.COPY, origin=original)
    if not record.inode:
        return Location(kind=Kind.ORIGINAL if same_name else Kind.MOVED, origin=origin)
    # The original may be on a file system that this host does not have.
    out_of_sight = record.host != socket.gethostname() and not _inode(record.path.parent)
    return Location(kind=Kind.COPY if out_of_sight else Kind.MOVED, origin=origin)


def run_arguments(run: RunDir) -> str:
    """What names this run on a command line."""
    return shlex.join([run.run_id, "--root", str(run.path.parent)])


def submitted_as(run: RunDir) -> RunDir:
    """The run under the path and name that its newest job uses. For a copy, that job is the original's."""
    record = _read_record(run) or _infer_record(run)
    return run if _is_independent(run, record) else RunDir(path=record.path)


def job_paths(run: RunDir) -> list[RunDir]:
    """The paths under which this directory's own processes may know it."""
    known = submitted_as(run)
    return [run] if known == run or locate(run).kind is Kind.COPY else [run, known]


def relatives(run: RunDir) -> list[RunDir]:
    """The other directories in its root that began as the same run: its copies, or its original."""
    first = of_first_event(run)
    others = (RunDir(path=path) for path in sorted(run.path.parent.iterdir())) if first else ()
    return [other for other in others if of_first_event(other) == first and not _same_directory(other, run)]


def of_first_event(run: RunDir, key: str = "run") -> str:
    """The run id, or another field, in the journal's first line; empty if that is unreadable."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError), run.journal.open("rb") as file:
        return str(json.loads(file.readline(4096))[key])
    return ""


def attempt_numbers(run: RunDir) -> list[int]:
    """Attempts that have a directory, oldest first."""
    try:
        return sorted(int(path.name) for path in run.attempts.iterdir() if path.name.isdecimal())
    except (FileNotFoundError, NotADirectoryError):
        return []


def _read_record(run: RunDir) -> _Record | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if value := files.read_json(run.location):
            return _Record(path=Path(value["path"]), inode=int(value["inode"]), host=str(value["host"]))
    return None


def _infer_record(run: RunDir) -> _Record:
    """From the root in run.toml and the run id in the newest job's tag or the journal's first line."""
    names, root = [], run.path.parent
    with contextlib.suppress(OSError, ValueError, IndexError):
        if job := read_job(run, attempt_numbers(run)[-1]):
            names.append(job.tag.split(":")[1])
    names.append(of_first_event(run))
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        stored = Path(tomllib.loads(run.config.read_text(encoding="utf-8"))["run"]["root"])
        root = stored if stored.is_absolute() else root
    names = [name for name in names if RUN_ID.match(name)]
    return _Record(path=root / (names[0] if names and run.run_id not in names else run.run_id))


def _same_directory(one: RunDir, other: RunDir) -> bool:
    """Two mounts of a network file system are different devices. No copy preserves a file's change time."""
    try:
        first, second = one.path.stat(), other.path.stat()
        if first.st_dev == second.st_dev:
            return first.st_ino == second.st_ino
        return one.config.stat().st_ctime_ns == other.config.stat().st_ctime_ns
    except OSError:
        return False


def _holds_run(run: RunDir) -> bool:
    """The job of a moved run may create folders at the old path, but never run.toml."""
    return bool(_inode(run.config))


def _inode(path: Path) -> int:
    try:
        return path.stat().st_ino
    except OSError:
        return 0


def _is_independent(run: RunDir, record: _Record) -> bool:
    """Whether this is a copy from which an earlier release has submitted a job."""
    origin = RunDir(path=record.path)
    if record.inode or origin.run_id != run.run_id or not _holds_run(origin):
        return False
    with contextlib.suppress(OSError, ValueError, IndexError):
        number = attempt_numbers(run)[-1]
        return read_job(run, number) not in {None, read_job(origin, number)}
    return False


def _find_original(run: RunDir, record: _Record) -> RunDir | None:
    """An original that was renamed or moved itself, beside this directory or its former place."""
    for root in dict.fromkeys([run.path.parent, record.path.parent]):
        with contextlib.suppress(OSError), os.scandir(root) as entries:
            for entry in entries:
                matches = entry.inode() == record.inode if record.inode else entry.name == record.path.name
                other = RunDir(path=Path(entry.path))
                ours = matches and _holds_run(other) and submitted_as(other).run_id == record.path.name
                if ours and not _same_directory(other, run):
                    return other
    return None
