"""Which node starts the run's supervisor. It needs no lock across nodes, only an exclusive link."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import supervisor_root
from ciuic.slurm.scheduler.platform import Silence
from ciuic.supervisor.adapters.leadership import read_holder
from ciuic.system import files, nfs
from ciuic.system.machine import boot_id, is_here
from ciuic.system.mounts import on_local_disk

SILENT_S = 10.0  # a supervisor that was only slow finds a newer epoch, and exits
_LOST_HOST_S = 3.0
START_S = 15.0  # for the winner to start one
_LONGEST_ROUND = 8  # in units of START_S. Rounds grow, or a slow start would be killed again and again


class Election:
    """Chooses the node that starts the run's supervisor. In each round, only the creator of its claim file wins."""

    def __init__(self, run: RunDir, clock: Callable[[], float] = time.monotonic) -> None:
        self._run, self._place, self._clock = run, supervisor_root(run).supervisor(os.getuid()), clock
        self._local_disk, self._silence = on_local_disk(run.path), Silence(clock)
        self._epoch, self._round, self._due_at = 0, 0, float("-inf")

    def won(self, lost_host: str = "") -> bool:
        """Call it often. True on one node when the run has lost its supervisor, or has had none.

        `lost_host`: that of the node which this command has replaced. A supervisor there gets less time.
        """
        place = self._place
        holder, counter = read_holder(place.lock), files.read_bytes(place.beat)
        silent_s, epoch = self._silence.update((holder, counter)), holder.epoch if holder else 0
        if holder and epoch != self._epoch:
            self._epoch, self._round, self._due_at = epoch, 0, float("-inf")
        lost = holder is not None and holder.host == lost_host and not self._silence.moved
        if silent_s < (_LOST_HOST_S if lost else SILENT_S):
            if counter is None:  # it has ended cleanly, or is just starting
                gone = silent_s > 0
            else:
                gone = holder is not None and (
                    is_here(holder.host, holder.boot, holder.namespace)
                    or (self._local_disk and holder.boot == boot_id())
                )
            if not gone or files.lock_is_held(place.lock):
                return False
        if self._clock() < self._due_at:
            return False
        self._round += 1
        while nfs.exists(self._claim(self._round + 1)):  # rounds from before this command's start
            self._round += 1
        self._due_at = self._clock() + START_S * min(self._round, _LONGEST_ROUND)
        nfs.make_directory(place.path, parents=True)
        if not files.create_file(self._claim(self._round), b""):
            return False
        # NFS keeps the locks of a dead host, and a frozen process keeps its own.
        for path in filter(files.lock_is_held, (place.lock, self._run.lock)):
            files.replace_file(path, files.read_bytes(path) or b"")
        place.beat.unlink(missing_ok=True)
        return True

    def _claim(self, number: int) -> Path:
        return self._place.path / f"claim-{self._epoch + 1}-{number}"
