"""What the queue knows of our jobs, and how a job is ended. One protocol; this machine and Slurm behind it."""

import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_claim
from ciuic.formats.protocol.heartbeat import Heartbeat, read_beat
from ciuic.messages import Message
from ciuic.slurm import local_jobs
from ciuic.slurm.job import JobRecord, allocation_of, read_job
from ciuic.slurm.location import job_paths
from ciuic.slurm.sbatch.shell import ENDING
from ciuic.slurm.sbatch.stored import job_name
from ciuic.slurm.scheduler import nodes, squeue
from ciuic.slurm.scheduler import steps as _steps
from ciuic.slurm.scheduler.job_states import Row
from ciuic.slurm.scheduler.timeouts import QueryDeadline, unheard
from ciuic.slurm.submission.request import attempt_tag
from ciuic.states import ExitCode, JobState
from ciuic.system.files import lock_is_held

CANCEL_S = 5.0  # each of its two questions
_NOT_BY_ITS_OWNER = frozenset(
    {JobState.ENDING, JobState.ENDED_LIMIT, JobState.ENDED_PREEMPTED, JobState.ENDED_NODE}
)
_LEFT_BEHIND = frozenset({local_jobs.Role.CONTROLLER, local_jobs.Role.WORKER})


@dataclass(frozen=True, kw_only=True)
class Job:
    """A job of ours. `job_id` may be "" while its submission is in doubt."""

    run: RunDir
    attempt: int
    job_id: str = ""

    @property
    def key(self) -> tuple[str, int]:
        return (self.run.run_id, self.attempt)


@dataclass(frozen=True, kw_only=True)
class JobSeen:
    """What the queue says of one job. `exit`: its exit code as the queue writes it, "" when it does not know.

    `nodes`: those that it has, or, while it is ending, has not given back yet; () where the queue does not tell.
    `dead`: of these, the ones that do not answer the queue; asked for while the job is ending or when a node ended it.
    `failed`: nodes that could not start their part of it (a failed prolog).
    """

    state: JobState
    reason: str = ""
    job_id: str = ""
    exit: str = ""
    nodes: tuple[str, ...] = ()
    dead: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()


class QueueClient(Protocol):
    """Where jobs run."""

    def poll(self, jobs: Sequence[Job]) -> Mapping[tuple[str, int], JobSeen]:
        """State of each of these jobs, by `Job.key`. What cannot be learned is UNKNOWN; nothing is raised."""
        ...

    def cancel(self, job: Job, *, force: bool) -> bool:
        """Ask the job to end; with `force`, make it. `poll` tells when it is over.

        Returns soon: False when the queue did not hear of it, and must be asked again.
        """
        ...


class LocalQueue:
    """Jobs on this machine. Life is the agents' flocks; /proc is asked about what has no agent yet."""

    def poll(self, jobs: Sequence[Job]) -> Mapping[tuple[str, int], JobSeen]:
        return {job.key: self._poll(job) for job in jobs}

    def cancel(self, job: Job, *, force: bool) -> bool:
        for run in job_paths(job.run):
            with contextlib.suppress(OSError):
                (run.attempt(job.attempt).submission / ENDING).touch()
            self._signal(replace(job, run=run), force=force)
        return True

    def _signal(self, job: Job, *, force: bool) -> None:
        signalled: list[local_jobs.Found] = []
        # A job that is starting can fork a task, or turn one into an agent, between the search and the signal.
        while found := [item for item in local_jobs.find(job.run, job.attempt) if item not in signalled]:
            # First whoever could start more. submitit's tasks swallow SIGTERM, and have nothing to clean up.
            for item in sorted(found, key=lambda item: list(local_jobs.Role).index(item.role)):
                gently = item.role is local_jobs.Role.AGENT and not force
                local_jobs.end(job.run, job.attempt, item, signal.SIGTERM if gently else signal.SIGKILL)
            signalled += found

    def _poll(self, job: Job) -> JobSeen:
        try:
            return self._look_closely(job)
        except (OSError, ValueError) as error:
            return JobSeen(state=JobState.UNKNOWN, reason=str(error), job_id=job.job_id)

    def _look_closely(self, job: Job) -> JobSeen:
        place = job.run.attempt(job.attempt)
        record = read_job(job.run, job.attempt)
        job_id = job.job_id or (record.job_id if record else "")
        names = sorted(place.alive.iterdir()) if place.alive.is_dir() else []
        held = [path.name for path in names if lock_is_held(path)]
        if held:
            reason = Message("scheduler.agents_alive", nodes=", ".join(held))
            return JobSeen(state=JobState.RUNNING, reason=reason, job_id=job_id)
        if record is None:
            return JobSeen(state=JobState.GONE, reason=Message("scheduler.never_submitted"), job_id=job_id)
        if record.elsewhere:
            return JobSeen(
                state=JobState.UNKNOWN,
                reason=Message("scheduler.other_host", host=record.host),
                job_id=job_id,
            )
        return self._without_agents(job, record, job_id, had_agents=bool(names))

    def _without_agents(self, job: Job, record: JobRecord, job_id: str, *, had_agents: bool) -> JobSeen:
        paths = job_paths(job.run) if record.this_boot else []
        left = [item for run in paths for item in local_jobs.find(run, job.attempt)]
        if left and had_agents and all(item.role in _LEFT_BEHIND for item in left):
            return JobSeen(
                state=JobState.ENDING, reason=Message("scheduler.controller_exiting"), job_id=job_id
            )
        if left:  # agents that have not taken their lock yet
            return JobSeen(state=JobState.PENDING, reason=Message("scheduler.agents_starting"), job_id=job_id)
        reason = Message("scheduler.rebooted") if record.rebooted else Message("scheduler.processes_exited")
        return _as_agents_ended(replace(job, job_id=job_id), reason)


def _as_agents_ended(job: Job, reason: str) -> JobSeen:
    """Of a job that is over, where only the heartbeats say how."""
    beats = read_beats(job.run, job.attempt)
    codes = sorted({beat.done_code for beat in beats if beat.done_code is not None})
    ended_ok = codes == [ExitCode.FINISHED] and all(beat.done_code is not None for beat in beats)
    state = JobState.ENDED_OK if ended_ok else JobState.ENDED_FAILED if beats else JobState.GONE
    return JobSeen(state=state, reason=reason, job_id=job.job_id, exit=str(codes[-1]) if codes else "")


def read_beats(run: RunDir, attempt: int) -> list[Heartbeat]:
    """The newest readable beat of every node of the attempt."""
    with contextlib.suppress(FileNotFoundError):
        paths = sorted(run.attempt(attempt).beats.iterdir())
        return [beat for path in paths if (beat := read_beat(path)) is not None]
    return []


class SlurmQueue:
    """Polls and cancels jobs through Slurm's clients: one query for all jobs, and one for each unlisted job."""

    def __init__(self, ask: squeue.Ask = squeue.ask) -> None:
        self._ask = ask
        self._own_patience = ask is squeue.ask
        self._ended: dict[Job, JobSeen] = {}

    def poll(self, jobs: Sequence[Job]) -> Mapping[tuple[str, int], JobSeen]:
        rows = squeue.jobs_or_reason(self._ask)
        if isinstance(rows, str):
            return {job.key: JobSeen(state=JobState.UNKNOWN, reason=rows, job_id=job.job_id) for job in jobs}
        steps = {
            job.key: self._step_seen(job, allocation, rows)
            for job in jobs
            if (allocation := allocation_of(job.run, job.attempt, job.job_id))
        }
        chosen = {job: _choose(job, of_attempt(job, rows)) for job in jobs if job.key not in steps}
        ending = [
            name for row in chosen.values() if row and row.state is JobState.ENDING for name in row.nodes
        ]
        known = (nodes.list_nodes(names=dict.fromkeys(ending), ask=self._ask) or {}) if ending else {}
        seen = {
            job: self._seen_before(job, row) or self._seen(job, row, known) for job, row in chosen.items()
        }
        self._ended = {job: item for job, item in seen.items() if item.state.ended and item.exit}
        return {job.key: item for job, item in seen.items()} | steps

    def _step_seen(self, job: Job, allocation: str, rows: Sequence[Row]) -> JobSeen:
        """An attempt in the user's allocation: it runs while it has a step there."""
        steps = _steps.steps_of(job.run, job.attempt, self._ask)
        if steps is None:
            reason = Message("scheduler.no_response", tool="squeue")
            return JobSeen(state=JobState.UNKNOWN, reason=reason, job_id=job.job_id)
        row = next((row for row in rows if row.job_id == allocation), None)
        if not steps and row is not None and row.state in {JobState.RUNNING, JobState.HELD}:
            return _as_agents_ended(job, Message("allocation.step_ended", job=allocation))
        if not steps:  # leaving salloc is a person's cancel, although Slurm calls it completed
            state = row.state if row and row.state in _NOT_BY_ITS_OWNER else JobState.ENDED_CANCELLED
            return JobSeen(state=state, reason=Message("allocation.left", job=allocation), job_id=job.job_id)
        used = tuple(dict.fromkeys(node for step in steps for node in step.nodes))
        seen = JobSeen(
            state=JobState.RUNNING, reason="RUNNING", job_id=job.job_id or steps[0].step_id, nodes=used
        )
        return replace(seen, state=row.state, reason=row.reason) if row and row.state.alive else seen

    def _seen_before(self, job: Job, row: Row | None) -> JobSeen | None:
        """How a job has ended is asked once. A cancel may yet turn out to be a failed prolog, and a node to be dead."""
        before = self._ended.get(job)
        if before is None or before.state in {JobState.ENDED_CANCELLED, JobState.ENDED_NODE}:
            return None
        return before if row is None or (row.state.ended and row.job_id == before.job_id) else None

    def cancel(self, job: Job, *, force: bool) -> bool:
        if allocation_of(job.run, job.attempt, job.job_id):
            return _steps.cancel(job.run, job.attempt, self._hurried(), force=force)
        # The batch script of a completed run answers SIGTERM with exit code 0. A cancel would hold `afterok` back.
        completed = os.access(job.run.attempt(job.attempt).completed, os.F_OK)
        how = ["--signal=KILL", "--full"] if force else ["--signal=TERM", "--batch"] if completed else []
        # A submission in doubt may have got in twice: nothing that carries the attempt's tag may stay.
        rows = squeue.list_jobs(self._hurried())
        others = [row.job_id for row in of_attempt(job, rows or []) if row.state.alive]
        ids = list(dict.fromkeys([*([job.job_id] if job.job_id else []), *others]))
        if not ids:
            return rows is not None
        return not unheard(self._hurried()(["scancel", *how, *ids]))

    def _hurried(self) -> squeue.Ask:
        """For questions on whose answer a round waits."""
        return QueryDeadline(CANCEL_S) if self._own_patience else self._ask

    def _seen(self, job: Job, row: Row | None, known: Mapping[str, nodes.NodeRow]) -> JobSeen:
        """`known`: the nodes of all ending jobs."""
        listed_ending = row is not None and row.state is JobState.ENDING
        if row is not None and row.state.ended:  # squeue does not tell the exit code
            row = squeue.show_job(row.job_id, self._ask) or row
        if row is None and job.job_id:
            row = squeue.show_job(job.job_id, self._ask)
            if row is None:
                return JobSeen(
                    state=JobState.UNKNOWN,
                    reason=Message("scheduler.no_response", tool="scontrol"),
                    job_id=job.job_id,
                )
            # A controller that lost its state counts from 1 again. scontrol's name ends at the first blank.
            if row.name and row.name.split()[:1] != job_name(job.run).split()[:1]:
                reason = Message("scheduler.job_id_reused", job_id=row.job_id, name=row.name)
                return JobSeen(state=JobState.GONE, reason=reason, job_id=job.job_id)
        if row is None:
            return JobSeen(state=JobState.GONE, reason=Message("scheduler.no_tagged_job"))
        seen = JobSeen(
            state=row.state,
            reason=row.reason,
            job_id=row.job_id,
            exit=row.exit,
            nodes=row.nodes,
            dead=self._dead(row, known if listed_ending else None),
        )
        return self._cancelled_by_prolog(job, seen) if row.state is JobState.ENDED_CANCELLED else seen

    def _cancelled_by_prolog(self, job: Job, seen: JobSeen) -> JobSeen:
        """A job that must not be requeued is cancelled by Slurm when a prolog fails: that is nobody's wish.

        The node is drained with that reason; where an agent of ours has come to life the prolog had passed.
        """
        known = nodes.list_nodes(names=seen.nodes, ask=self._ask) or {} if seen.nodes else {}
        failed = tuple(
            name
            for name in seen.nodes
            if name in known
            and known[name].failed_prolog
            and not job.run.attempt(job.attempt).alive_of(name).exists()
        )
        if not failed:
            return seen
        prolog = known[failed[0]].reason.lower().startswith("prolog")
        code = "scheduler.prolog_failed" if prolog else "scheduler.environment_failed"
        reason = Message(code, state=seen.reason, nodes=", ".join(failed))
        return replace(seen, state=JobState.ENDED_FAILED, reason=reason, failed=failed)

    def _dead(self, row: Row, known: Mapping[str, nodes.NodeRow] | None) -> tuple[str, ...]:
        if row.state not in {JobState.ENDING, JobState.ENDED_NODE} or not row.nodes:
            return ()
        if known is None:
            known = nodes.list_nodes(names=row.nodes, ask=self._ask) or {}
        dead = [name for name in row.nodes if name in known and not known[name].responds]
        # A node that is back by now answers again, and still was what ended the job.
        ended_it = [row.failed_node] if row.failed_node and row.state is JobState.ENDED_NODE else []
        return tuple(dict.fromkeys([*dead, *ended_it]))


def of_attempt(job: Job, rows: Sequence[Row]) -> list[Row]:
    """The rows of this attempt: by its job id or by its tag. More than one after a submission that seemed to fail."""
    tag = attempt_tag(job.run.run_id, job.attempt)
    return [
        row
        for row in rows
        if row.tagged(tag) or (job.job_id and row.job_id == job.job_id and row.name == job_name(job.run))
    ]


def _choose(job: Job, rows: Sequence[Row]) -> Row | None:
    """The one that stands for the attempt: a live one before one that is over, the claimed one before all others."""
    if len(rows) < 2:
        return rows[0] if rows else None
    claimed = ""
    with contextlib.suppress(OSError, ValueError):
        claim = read_claim(job.run, job.attempt)
        claimed = claim.job_id if claim else ""
    return min(rows, key=lambda row: (not row.state.alive, row.job_id != claimed, row.job_id != job.job_id))
