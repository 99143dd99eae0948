"""The job state of each attempt: local jobs are checked at each poll, Slurm in the background for all runs.

A silent Slurm controller takes ten seconds to say nothing; in a thread of its own it delays no tick. The age of the
newest answer goes with it.
"""

import random
import threading
from collections.abc import Callable
from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.messages.compose import aside
from ciuic.slurm.scheduler.platform import PlatformQueue
from ciuic.slurm.scheduler.queue import Job, JobSeen, LocalQueue, QueueClient, SlurmQueue
from ciuic.states import JobState
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.observation import QueueReading

_PATIENCE_S = 30.0  # a client may take so long before it gives up
_JITTER = 0.1  # many supervisors must not ask one controller in step
_SETTLE_S = 30.0  # a job that was just handed in may not show itself at once
_HURRIED_S = 2.0  # between two questions while a run waits for the answer
_HURRIED_MOST_S = 10.0  # it grows to this while the answers stay the same
_HURRIED_GROWTH = 1.5
_SHARE = (
    5  # after a slow answer, as under a rate limit, the pause is so many times as long as the answer took
)
_BACK_OFF = 4  # a controller that does not answer is asked up to so many times less often


@dataclass(frozen=True, kw_only=True)
class _Known:
    seen: JobSeen
    at: float


class Queues:
    """Job states from each executor's queue. At most one Slurm poll runs at a time. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float], slurm: QueueClient | None = None) -> None:
        self._clock = clock
        self._local: QueueClient = LocalQueue()
        self._platform: QueueClient = PlatformQueue(clock)
        self._slurm: QueueClient = slurm or SlurmQueue()
        self._wanted: dict[tuple[str, int], Job] = {}
        # By job, not by attempt: what was said of an attempt before it was handed in is no word on its job.
        self._known: dict[Job, _Known] = {}
        self._asked_about: frozenset[Job] = frozenset()
        self._wanted_at: dict[Job, float] = {}
        self._asked_at: float | None = None
        self._asking: threading.Thread | None = None
        self._unanswered = 0
        self._excuses: dict[Job, str] = {}  # why the newest answer is none
        self._jitter = 1.0
        self._hurried = False
        self._hurried_s = _HURRIED_S
        self._answer_s = 0.0

    def client(self, config: RunConfig) -> QueueClient:
        executor = executor_of(config.job)
        return self._slurm if executor.scheduler else self._platform if executor.nodes_join else self._local

    def poll(self, run: RunDir, config: RunConfig, attempt: int, job_id: str) -> QueueReading:
        """The queue's newest word on this attempt."""
        if attempt == 0:
            return QueueReading(state=JobState.GONE, reason=Message("detect.no_attempt"))
        job = Job(run=run, attempt=attempt, job_id=job_id)
        if not executor_of(config.job).scheduler:
            return reading_of(self.client(config).poll([job])[job.key], 0.0)
        return self._poll_slurm(job, config.supervisor.queue_s)

    def forget(self, run: RunDir) -> None:
        """This run needs no more answers."""
        self._wanted = {key: job for key, job in self._wanted.items() if key[0] != run.run_id}

    def hurry(self) -> None:
        """A run waits for Slurm's word: the next question is asked soon, unless Slurm answers nobody."""
        self._hurried = True

    def _poll_slurm(self, job: Job, queue_s: float) -> QueueReading:
        now = self._clock()
        if self._wanted.get(job.key) != job:
            self.forget(job.run)  # earlier attempts are over
            self._wanted[job.key] = job
            self._wanted_at = {job: self._wanted_at.get(job, now) for job in self._wanted.values()}
        free = self._asking is None or not self._asking.is_alive()
        self._hurried |= job not in self._asked_about and self._slowed
        if free and ((job not in self._asked_about and not self._slowed) or self._due(now, queue_s)):
            grown = min(_HURRIED_MOST_S, _HURRIED_GROWTH * self._hurried_s)
            self._hurried_s = grown if self._hurried else _HURRIED_S
            self._asked_at, self._hurried = now, False
            self._jitter = random.uniform(1 - _JITTER, 1 + _JITTER)
            jobs = list(self._wanted.values())
            self._asked_about = frozenset(jobs)
            self._asking = threading.Thread(target=self._ask, args=(jobs,), name="queue", daemon=True)
            self._asking.start()
        known, excuse = self._known.get(job), self._excuses.get(job, "")
        if known is None:
            reason = excuse or Message("daemon.slurm_pending")
            # A supervisor that was started while the controller is silent has only its own wait to tell.
            waited = now - self._wanted_at[job]
            return QueueReading(state=JobState.UNKNOWN, reason=reason, job_id=job.job_id, age_s=waited)
        age = now - known.at
        if age > _BACK_OFF * queue_s + _PATIENCE_S:
            reason = Message("daemon.slurm_stale", seconds=age, state=label("job", known.seen.state))
            return QueueReading(
                state=JobState.UNKNOWN, reason=aside(reason, excuse), job_id=known.seen.job_id, age_s=age
            )
        if known.seen.state is JobState.GONE and job.job_id and now - self._wanted_at[job] < _SETTLE_S:
            reason = Message("daemon.job_not_listed", reason=known.seen.reason)
            return QueueReading(state=JobState.UNKNOWN, reason=reason, job_id=job.job_id)
        return reading_of(known.seen, age)

    @property
    def _slowed(self) -> bool:
        """Whether the controller answers, but slowly."""
        return not self._unanswered and _SHARE * self._answer_s > _HURRIED_S

    def _due(self, now: float, queue_s: float) -> bool:
        if self._asked_at is None:
            return True
        if self._hurried and not self._unanswered:
            queue_s = min(queue_s, max(self._hurried_s, _SHARE * self._answer_s))
        slower = min(_BACK_OFF, 2.0 ** min(self._unanswered, _BACK_OFF))
        return now - self._asked_at >= queue_s * slower * self._jitter

    def _ask(self, jobs: list[Job]) -> None:
        """One question for all runs. Where the answer is "unknown" the last reliable one stays, and grows old."""
        at = self._clock()  # before: a slow answer is as old as its question
        answers = self._slurm.poll(jobs)
        self._answer_s = self._clock() - at
        found = {job: seen for job in jobs if (seen := answers[job.key]).state is not JobState.UNKNOWN}
        self._excuses = {job: answers[job.key].reason for job in jobs if job not in found}
        self._unanswered = 0 if found or not jobs else self._unanswered + 1
        if any(job not in self._known or self._known[job].seen != seen for job, seen in found.items()):
            self._hurried_s = _HURRIED_S
        kept = {job: known for job, known in self._known.items() if job in self._wanted.values()}
        self._known = kept | {job: _Known(seen=seen, at=at) for job, seen in found.items()}


def reading_of(seen: JobSeen, age_s: float) -> QueueReading:
    return QueueReading(**vars(seen), age_s=age_s)


def recorded_end(history: History, attempt: int) -> QueueReading | None:
    """The queue's last word on an attempt that the journal records as ended: nobody need be asked again."""
    known = history.attempt(attempt)
    if known is None or known.ended is None:
        return None
    words = {state.value: state for state in JobState}
    state = words.get(known.ended.job_state, JobState.GONE)
    return QueueReading(state=state, reason=known.ended.reason, job_id=known.job_id)


def job_id_of(history: History, attempt: int) -> str:
    known = history.attempt(attempt)
    return known.job_id if known else ""
