"""Notices a killed worker between two polls, for one `open` of a directory while nothing happens.

It only brings the next poll forward. What it misses, as with coarse modification times, that poll finds.
"""

import os
import signal

from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.exits import read_exits


class KillProbe:
    """Detects killed workers between polls, at most once per generation.

    SIGKILL counts at once. Any other error may be about to end more ranks, and its verdict should name them all.
    """

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._seen = (0, 0)  # attempt, and the modification time of its exit records' directory
        self._reported = (0, 0)

    def killed(self, attempt: int, generation: int, ranks: int) -> bool:
        """True once a generation, when a worker was killed from outside, or all `ranks` have failed."""
        try:
            if self._reported == (attempt, generation) or not self._changed(attempt):
                return False
            exits = read_exits(self._run, attempt, generation)
        except (OSError, ValueError):  # no exits yet, or a problem that the poll reports
            return False
        codes = [item.code for item in exits if item.code and not item.ordered]
        if not (-signal.SIGKILL in codes or 0 < ranks <= len(codes)):
            return False
        self._reported = (attempt, generation)
        return True

    def _changed(self, attempt: int) -> bool:
        # NFS answers `stat` from its cache, and asks the server on `open`.
        descriptor = os.open(self._run.attempt(attempt).exits, os.O_RDONLY | os.O_DIRECTORY)
        try:
            before, self._seen = self._seen, (attempt, os.fstat(descriptor).st_mtime_ns)
        finally:
            os.close(descriptor)
        return self._seen != before
