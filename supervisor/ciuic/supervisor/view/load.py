"""Reads and judges a run as the daemon does, without taking a lock or writing."""

import time
from dataclasses import dataclass, replace

from ciuic.config import RunConfig, read_resolved
from ciuic.formats.journal.events import AlertDelivered, AlertFailed, AlertTried, Event
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.metrics import newest_rows
from ciuic.messages import Message, join
from ciuic.slurm.scheduler.queue import Job, SlurmQueue
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.states import JobState, RunState, VerdictKind
from ciuic.supervisor.adapters.adoption import displacement
from ciuic.supervisor.adapters.journal import journal_trouble
from ciuic.supervisor.adapters.queues import Queues, job_id_of, reading_of, recorded_end
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import silent_limit_s, with_recorded_resume
from ciuic.supervisor.core.model.observation import Observation, QueueReading
from ciuic.supervisor.core.model.status import step_of
from ciuic.supervisor.core.model.verdict import Verdict

LOOK_S = 5.0  # whoever looks waits no longer for Slurm; the files say enough


@dataclass(frozen=True, kw_only=True)
class Reading:
    """One run as it is now."""

    run: RunDir
    config: RunConfig
    events: tuple[Event, ...]
    history: History
    observation: Observation
    verdict: Verdict
    logged_step: int | None = None

    @property
    def alert_problem(self) -> str:
        """Why alerts are not delivered, "" when the newest outcome was a delivery (or there was none)."""
        tries = (event.body for event in self.events if isinstance(event.body, AlertTried))
        tried = {(body.id, body.receiver) for body in tries}
        for event in reversed(self.events):
            if isinstance(event.body, AlertDelivered):
                return ""
            if isinstance(body := event.body, AlertFailed):
                dropped = body.permanent and not body.errcode and (body.id, body.receiver) not in tried
                return Message("view.alerts_not_configured") if dropped else body.reason
        return ""


def read(
    run: RunDir,
    now: float,
    monotonic: float,
    *,
    slurm: QueryDeadline | None,
    observer: Observer | None = None,
) -> Reading:
    """Poll once. Without `slurm` only the files: of a job that is not recorded as ended the state is unknown.

    With one `slurm` for many runs the queue is asked once for all.
    An `observer` that has looked before knows for how long a beat has stood still.

    Raises:
        ConfigError: run.toml cannot be read.
    """
    config = read_resolved(run.config)
    events, history = read_journal(run)
    reading = observe(run, config, history, now, monotonic, slurm=slurm, observer=observer)
    return replace(reading, events=events)


def read_journal(run: RunDir) -> tuple[tuple[Event, ...], History]:
    """The events and the state replayed from them, with any damage noted."""
    reader = JournalReader(run.journal)
    events = tuple(reader.new())
    history = replace(fold(events), damaged=tuple(reader.problems))
    lost, elsewhere = journal_trouble(run, history), displacement(run)
    if elsewhere and history.state.final and not lost:
        return events, replace(history, run=run.run_id, reason=join([history.reason, elsewhere]))
    lost = elsewhere or lost
    if lost:
        history = replace(history, run=run.run_id, state=RunState.UNKNOWN, reason=lost, lost=lost)
    return events, history


def observe(
    run: RunDir,
    config: RunConfig,
    history: History,
    now: float,
    monotonic: float,
    *,
    slurm: QueryDeadline | None = None,
    observer: Observer | None = None,
) -> Reading:
    """`read` for a journal that is already replayed. The result has no events."""
    lost = history.lost
    observation = (observer or Observer(run)).poll(
        config, lambda attempt: _job(run, config, history, attempt, slurm), monotonic
    )
    observation = aged_by_files(run, observation, config, now)
    recorded = history.generation(observation.attempt, observation.generation)
    judged = observation = with_recorded_resume(observation, history, config)
    known = can(observation, config, Capability.RESUME_RECORD) or (
        recorded and recorded.resume_step is not None
    )
    if not known and _stepped(observation):
        judged = replace(observation, resume_step=0)  # unrecorded, and certainly before the current step
    verdict = Verdict(kind=VerdictKind.UNKNOWN, reason=lost) if lost else judge(judged, history, config, now)
    unseen = bool(observation.nodes) and not any(seen.moved for seen in observation.nodes)
    if verdict.kind is VerdictKind.UNKNOWN and unseen and not lost:
        verdict = replace(verdict, reason=join([verdict.reason, Message("view.by_file_time")]))
    doubtful = {VerdictKind.HEALTHY, VerdictKind.STARTING, VerdictKind.UNKNOWN}
    if verdict.kind in doubtful and not lost and all_left(observation):
        # A daemon sees their beats stand still; one poll cannot.
        verdict = Verdict(kind=VerdictKind.UNKNOWN, reason=Message("view.agents_exited"))
    progress = observation.workers or step_of(history, observation)
    return Reading(
        run=run,
        config=config,
        events=(),
        history=history,
        observation=observation,
        verdict=verdict,
        logged_step=None if progress else max((row["step"] for row in newest_rows(run)), default=None),
    )


def _stepped(observation: Observation) -> bool:
    """Whether an agent has timed a step of this generation."""
    beats = observation.current_beats.values()
    return observation.resume_step is not None and any(beat.usual for beat in beats)


def aged_by_files(run: RunDir, observation: Observation, config: RunConfig, now: float) -> Observation:
    """Beats that were not seen to move are as old as their files say.

    For people only: one poll cannot see a beat move, and an old beat is no sign of life. The time of a file may be
    another host's, so that no action may rest on it (rule 7); of one that lies far ahead the age is as doubtful.
    A lock does not make a beat recent either: a frozen agent holds its own.
    """
    if all(seen.moved for seen in observation.nodes):
        return observation
    place, limit = run.attempt(observation.attempt), silent_limit_s(config, observation.lag_s)
    found = []
    for seen in observation.nodes:
        if seen.moved or seen.beat is None:
            found.append(seen)
            continue
        try:
            age = abs(now - place.beat(seen.node).stat().st_mtime)
        except OSError:
            found.append(seen)
            continue
        fresh = age <= limit
        silent_s = seen.silent_s if fresh else max(age, seen.silent_s)
        found.append(replace(seen, silent_s=silent_s, moved=fresh and not seen.alive))
    return replace(observation, nodes=tuple(found))


def all_left(observation: Observation) -> bool:
    """Whether every agent of the attempt is dead or has said that it is done."""
    ours = observation.agents
    return bool(ours) and all(seen.alive is False or beat.done_code is not None for seen, beat in ours)


def _job(
    run: RunDir, config: RunConfig, history: History, attempt: int, slurm: QueryDeadline | None
) -> QueueReading:
    over = recorded_end(history, attempt)
    if over is not None:
        return over
    if slurm is None:
        return QueueReading(state=JobState.UNKNOWN, job_id=job_id_of(history, attempt))
    job = Job(run=run, attempt=attempt, job_id=job_id_of(history, attempt))
    seen = Queues(time.monotonic, SlurmQueue(slurm)).client(config).poll([job])[job.key]
    return reading_of(seen, 0.0)
