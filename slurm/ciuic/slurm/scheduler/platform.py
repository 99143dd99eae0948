"""Jobs whose nodes a platform starts. There is no scheduler to ask, so their state is read from the attempt's folder.

Each agent of a node joins under a new name (`1`, then `1-restart1`), which retires the earlier ones. To the rest of
ciuic, a replacement is thus a spare that takes the place of a lost node.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from ciuic.config import read_resolved
from ciuic.formats.layout import AttemptDir, by_number
from ciuic.formats.protocol.control import read_control, read_go
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.messages import Message
from ciuic.slurm.job import read_job
from ciuic.slurm.sbatch.shell import ENDING
from ciuic.slurm.scheduler.queue import Job, JobSeen
from ciuic.states import ExitCode, JobState
from ciuic.system import files, nfs

IDENTITY = "CIUIC_AGENT"  # the variable in which a node's command tells its agent who it is
_EXITED = "exited-"
_LONGEST_POLL_S = 2.0
_NAMED = 8


def node_name(rank: int, restarts: int) -> str:
    return f"{rank}-restart{restarts}" if restarts else str(rank)


def current(names: Iterable[str]) -> tuple[str, ...]:
    """The newest name of each node, in the order of their ranks."""
    return tuple({name.partition("-")[0]: name for name in sorted(names, key=by_number)}.values())


def exit_marker(place: AttemptDir, name: str) -> Path:
    return place.submission / f"{_EXITED}{name}"


class Silence:
    """Measures how long a polled value has stayed unchanged. `moved`: it was ever seen to change."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.seconds, self.moved = 0.0, False
        self._clock = clock
        self._last: tuple[object, float] | None = None

    def update(self, content: object) -> float:
        now = self._clock()
        before, read_at = self._last or (content, now)
        self.moved |= content != before
        # A longer gap was a stall of our own, and says nothing about others.
        self.seconds = self.seconds + min(_LONGEST_POLL_S, now - read_at) if content == before else 0.0
        self._last = content, now
        return self.seconds


class PlatformQueue:
    """Reads a platform job's state from its files. Finding a lost node takes several polls of one instance."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._silences: dict[Path, Silence] = {}

    def poll(self, jobs: Sequence[Job]) -> Mapping[tuple[str, int], JobSeen]:
        found = {}
        for job in jobs:
            try:
                found[job.key] = self._state(job)
            except (OSError, ValueError) as error:
                found[job.key] = JobSeen(state=JobState.UNKNOWN, reason=str(error), job_id=job.job_id)
        return found

    def cancel(self, job: Job, *, force: bool) -> bool:
        del force  # each node's command kills an agent that does not obey
        try:
            nfs.touch(job.run.attempt(job.attempt).submission / ENDING)
        except OSError:
            return False
        return True

    def _state(self, job: Job) -> JobSeen:
        place, record = job.run.attempt(job.attempt), read_job(job.run, job.attempt)
        if record is None:
            return JobSeen(state=JobState.GONE, reason=Message("scheduler.never_submitted"))
        markers, nodes = set(nfs.names(place.submission)), current(nfs.names(place.alive))
        remaining = [name for name in nodes if _EXITED + name not in markers]
        running = JobSeen(state=JobState.RUNNING, job_id=record.job_id, nodes=nodes)
        ending = ENDING in markers or len(remaining) < len(nodes)
        if not ending and _has_started(job):  # if all are silent, the file system may be what is late
            return running
        config = read_resolved(job.run.config)
        alive = [
            name for name in remaining if self._silent_s(place.beat(name)) <= config.monitor.node_silent_s
        ]
        if ending and not alive:
            codes = {beat.done_code if (beat := read_beat(place.beat(name))) else None for name in nodes}
            state = JobState.ENDED_OK if codes == {ExitCode.FINISHED} else JobState.ENDED_FAILED
            return JobSeen(state=state, reason=Message("scheduler.processes_exited"), job_id=record.job_id)
        if not ending and (awaited := missing(alive, config.job.nodes)):
            return JobSeen(state=JobState.PENDING, reason=awaited, job_id=record.job_id, nodes=nodes)
        return running

    def _silent_s(self, heartbeat: Path) -> float:
        return self._silences.setdefault(heartbeat, Silence(self._clock)).update(files.read_bytes(heartbeat))


def missing(names: Iterable[str], total: int) -> str:
    """The sentence that names the nodes that have yet to join; empty if all have."""
    present = {name.partition("-")[0] for name in names}
    absent = [str(rank) for rank in range(total) if str(rank) not in present]
    shown = ", ".join(absent[:_NAMED]) + ", …" * (len(absent) > _NAMED)
    return Message("platform.waiting", nodes=shown, count=len(absent), total=total) if absent else ""


def _has_started(job: Job) -> bool:
    if read_go(job.run, job.attempt, 1):
        return True
    control = read_control(job.run)
    return control is not None and control.at > (job.attempt, 1)
