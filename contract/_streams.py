"""A command's stdout and stderr, stored apart for a `--follow` whose own two streams go to different places.

Two pipes lose the order between the streams, so other runs have one pipe. The node's log always has both.
"""

import contextlib
import os
from pathlib import Path

from contract import _nfs
from contract.layout import RunDir

_MARKER = "separate-streams"


def differ() -> bool:
    """Whether this process's stdout and stderr go to different places."""
    try:
        return not os.path.sameopenfile(1, 2)
    except OSError:
        return False


def request(run: RunDir) -> None:
    """If they do, the run's jobs that start from now on keep theirs apart too."""
    with contextlib.suppress(OSError):
        if differ():
            _nfs.touch(run.path / _MARKER)


def requested(run: RunDir) -> bool:
    return os.access(run.path / _MARKER, os.F_OK)


def paths(log: Path) -> tuple[Path, Path]:
    """Stdout and stderr of this node's log, in its format. A rank's line of stdout is a JSON string of exact output."""
    folder = log.parent.with_name("streams")
    return folder / f"{log.stem}.stdout", folder / f"{log.stem}.stderr"
