"""Finds out whether a local run's job and supervisor on another machine are gone, so that it can continue here."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from ciuic.config import read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.slurm.job import JobRecord, declare_ended, readable_job, submission_lock
from ciuic.slurm.scheduler.platform import Silence
from ciuic.supervisor.adapters.leadership import STILL_S, Holder, read_holder
from ciuic.system import files, nfs
from ciuic.system.machine import boot_id, is_here
from ciuic.system.mounts import on_local_disk

_SHARED_S = 15.0
_LOCKED_S = 120.0  # beyond NFS 4's lease. NFS 3 never releases the locks of a host that does not come back
_POLL_S = 0.2


def silence_needed_s(
    *, local_disk: bool, same_boot: bool, locked: bool, patient: bool, beat_s: float
) -> float:
    """For how long a process's heartbeat must stand still before it counts as gone."""
    if local_disk:  # its locks are proof, unless it is exported to the other host
        return float("inf") if locked else 0.0 if same_boot else max(2.0, 3 * beat_s)
    return max(5 * beat_s, _LOCKED_S if locked else STILL_S if patient else _SHARED_S)


def job_elsewhere(run: RunDir, history: History) -> JobRecord | None:
    """The local job that may still run on another machine, or in another container."""
    record = readable_job(run, history.at[0]) if history.newest and history.newest.ended is None else None
    return (
        record
        if record and executor_of(record).one_machine and not (record.ended or ran_here(record))
        else None
    )


def ran_here(process: JobRecord | Holder | None) -> bool:
    return process is not None and is_here(process.host, process.boot, process.namespace)


class Takeover:
    """Checks whether a run is still in use on another machine, and records the end of what has died there.

    `host`: where it may still be in use, or empty. `alive`: that is certain, and not only being checked.
    """

    def __init__(self, run: RunDir) -> None:
        self.host, self.alive = "", False
        self._run, self._place = run, supervisor_root(run).supervisor(os.getuid())
        self._local_disk = on_local_disk(run.path)
        self._beat_s = read_resolved(run.config).monitor.beat_s
        self._silences: dict[JobRecord | Holder, Silence] = {}

    def settle(self, history: History) -> None:
        """Poll until the answer is known."""
        self.poll(history)
        while self.host and not self.alive:
            time.sleep(_POLL_S)
            self.poll(history)

    def poll(self, history: History) -> None:
        """Record the end of what has ended there, as it would have done itself."""
        self.alive = False
        holder, job = self._other_supervisor(), job_elsewhere(self._run, history)
        if job is not None:
            attempt = self._run.attempt(history.at[0])
            locks = [
                *map(attempt.alive_of, nfs.names(attempt.alive)),
                submission_lock(self._run, history.at[0]),
            ]
            gone = self._is_gone(job, [*map(attempt.beat, sorted(nfs.names(attempt.beats)))], locks)
            attended = holder and (holder.host, holder.boot, holder.namespace) == (
                job.host,
                job.boot,
                job.namespace,
            )
            if gone and not attended:
                self._break(locks)
                declare_ended(self._run, history.at[0])
                job = None
        self.host = job.host if job else holder.host if holder else ""

    def _other_supervisor(self) -> Holder | None:
        place, holder = self._place, read_holder(self._place.lock)
        if holder is None or ran_here(holder) or not nfs.exists(place.beat):
            return None
        if not self._is_gone(holder, [place.beat], [place.lock]):
            return holder
        if files.lock_is_held(place.lock):
            self._break([place.lock, self._run.lock])
        place.beat.unlink(missing_ok=True)
        return None

    def _is_gone(
        self, process: JobRecord | Holder, heartbeats: Sequence[Path], locks: Sequence[Path]
    ) -> bool:
        silence = self._silences.setdefault(process, Silence(time.monotonic))
        silence.update(list(map(files.read_bytes, heartbeats)))
        locked = any(map(files.lock_is_held, locks))
        needed_s = silence_needed_s(
            local_disk=self._local_disk and (locked or bool(heartbeats)),  # a starting agent has neither
            same_boot=process.boot == boot_id(),
            locked=locked,
            # After an outage of the storage, each client reconnects in its own time.
            patient=silence.moved or (isinstance(process, Holder) and not has_own_supervisor(self._run)),
            beat_s=self._beat_s,
        )
        gone = silence.seconds >= needed_s
        self.alive |= not gone and (silence.moved or (locked and self._local_disk))
        return gone

    def _break(self, locks: Sequence[Path]) -> None:
        """A holder that wakes up finds a newer epoch or attempt, and exits."""
        for path in () if self._local_disk else filter(files.lock_is_held, locks):
            files.replace_file(path, b"")
