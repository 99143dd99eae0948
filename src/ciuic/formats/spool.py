"""A command's standard output on its way to a redirected `--follow`: the exact bytes, in private temporary files.

Each node writes one stream into `attempts/N/streams/`, as segments named `STREAM.OFFSET.out`. The writer locks its
newest segment. One follower at a time, the holder of a lock in the run directory, copies the segments, records its
position in `STREAM.delivered` and removes what it has copied. A segment whose offset is beyond the end of the previous
one shows that bytes were lost.

Two pipes lose the order between stdout and stderr, so a job has two only if the follower's go to different places.
"""

import contextlib
import os
import stat
from enum import Enum
from pathlib import Path

from ciuic.formats.layout import RunDir
from ciuic.system import files

MARKER = "redirected"  # exists, perhaps empty, in a run that a command follows
LATE_ERRORS = "-errors"  # ends the name of a stream with the stderr of processes that outlive the run


class Redirection(Enum):
    NONE = b""
    MERGED = b"merged"  # stdout and stderr go to one file or pipe
    SEPARATE = b"separate"


def own_redirection() -> Redirection:
    """Where this process's stdout and stderr go."""
    try:
        if not os.path.sameopenfile(1, 2):
            return Redirection.SEPARATE
    except OSError:
        return Redirection.NONE
    return Redirection.NONE if os.isatty(1) else Redirection.MERGED


def own_file_size() -> int | None:
    """None unless this process's stdout is a file."""
    found = os.fstat(1)
    return found.st_size if stat.S_ISREG(found.st_mode) else None


def request(run: RunDir) -> None:
    """The run's jobs that start from now on serve a follower that is redirected like this process."""
    files.replace_file(run.path / MARKER, own_redirection().value)


def requested(run: RunDir) -> Redirection:
    with contextlib.suppress(OSError, ValueError):
        return Redirection(files.read_bytes(run.path / MARKER))
    return Redirection.NONE


def follower_lock(run: RunDir, node_rank: int | None) -> Path:
    """`node_rank`: with `--id` on several nodes, each node's command delivers its own stream."""
    return run.path / f"{MARKER}{'' if node_rank is None else f'-{node_rank}'}.lock"


def used_marker(run: RunDir) -> Path:
    """It exists once a follower's output has held bytes of the program."""
    return run.path / f"{MARKER}-used"


def stream_of(log: Path) -> Path:
    """The stream of the node with this log. The names of its files begin with this path."""
    return log.parent.with_name("streams") / log.stem


def delivered(stream: Path) -> Path:
    """It exists from before the node's log does."""
    return stream.with_name(f"{stream.name}.delivered")


def closed(stream: Path) -> Path:
    """It exists once the reader of the follower's pipe has left, and the program is to find its own pipe closed."""
    return stream.with_name("closed")


def errors(stream: Path) -> Path:
    """The node's separate stderr, in the format of its log."""
    return stream.with_name(f"{stream.name}.stderr")


def segment(stream: Path, offset: int) -> Path:
    return stream.with_name(f"{stream.name}.{offset}.out")


def segments(folder: Path) -> dict[Path, list[int]]:
    """The offsets of each stream's segments, in order."""
    found: dict[Path, list[int]] = {}
    for name, _, offset in (path.stem.rpartition(".") for path in folder.glob("*.*.out")):
        found.setdefault(folder / name, []).append(int(offset))
    return {stream: sorted(found[stream]) for stream in sorted(found, key=lambda path: path.name)}
