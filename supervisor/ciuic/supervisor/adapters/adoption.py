"""Brings a journal in line with its run directory: after damage, a restore from a backup, or a move."""

import contextlib
from collections.abc import Callable

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.messages import Message, code_of
from ciuic.slurm.location import Kind, locate, run_arguments
from ciuic.slurm.scheduler.live_jobs import recorded_job_id
from ciuic.slurm.submission.request import attempt_tag
from ciuic.states import JobState, RunState
from ciuic.supervisor.adapters.journal import JournalWriter, journal_trouble
from ciuic.supervisor.adapters.queues import Queues
from ciuic.supervisor.adapters.readers.rundir import highest_used


def displacement(run: RunDir) -> str:
    """Why a supervisor must leave this directory alone, and what to do about it. Empty for the original."""
    location = locate(run)
    if location.kind is Kind.ORIGINAL:
        return ""
    return Message(f"location.{location.kind}", origin=location.origin.path, run=run_arguments(run))


def adopt(journal: JournalWriter, say: Callable[[str], None]) -> None:
    """Record the newest attempt and generation if the journal has lost them, and the end of all attempts before."""
    run, number = journal.run, highest_used(journal.run)
    if number > journal.history.at[0]:
        job_id = recorded_job_id(run, number)
        say(Message("location.adopted", attempt=number, job=job_id or "?"))
        if job_id:
            journal.append(ev.AttemptSubmitted(attempt=number, job_id=job_id, adopted=True))
        else:  # its submission is in doubt, and is looked up as any other
            tag, reason = attempt_tag(run.run_id, number), Message("event.adopted")
            journal.append(ev.AttemptIntended(attempt=number, tag=tag, reason=reason))
    newest, generation = journal.history.at
    close_attempts(journal, Message("location.superseded", attempt=newest), but=newest)
    with contextlib.suppress(ValueError):  # the observer reports a damaged control.json
        control = read_control(run)
        if control is not None and control.attempt == newest and control.generation > generation > 0:
            journal.append(
                ev.GenerationIntended(
                    attempt=newest,
                    generation=control.generation,
                    members=control.members,
                    reason=Message("event.adopted"),
                )
            )


def close_attempts(journal: JournalWriter, reason: str, *, but: int = 0) -> None:
    """Record the end of attempts whose jobs are known to be gone."""
    for attempt in journal.history.attempts:
        if attempt.ended is None and attempt.number != but:
            journal.append(ev.AttemptEnded(attempt=attempt.number, job_state=JobState.GONE, reason=reason))


class LostJob:
    """The job of a run whose journal is empty, or says that the run stopped before its newest attempt.

    What the user last wanted is unknown then. A job that runs is supervised; an ended one waits for a request.
    """

    def __init__(self, run: RunDir, queues: Queues) -> None:
        self._run, self._queues = run, queues
        self._state: JobState | None = None  # None: no job is lost
        self._settled: tuple[bool, int] | None = None  # the journal for which nothing more needs asking

    @property
    def alive(self) -> bool:
        return self._state is not None and self._state.alive

    def obstacle(self, history: History) -> str:
        """Why the run cannot be supervised now; empty if it can."""
        trouble = journal_trouble(self._run, history)
        empty = bool(trouble) and (not history.attempts or code_of(trouble) != "daemon.journal_headless")
        if not empty and not history.state.final:
            self._state = None
        elif self._settled != (empty, history.at[0]):
            self._poll(empty, history.at[0])
        if self._state is None or self._state.alive:
            return ""
        if self._state is JobState.UNKNOWN:
            return trouble or Message("policy.job_state_unknown")
        return "" if any(self._run.requests.glob("*.json")) else trouble

    def _poll(self, empty: bool, known: int) -> None:
        run, number = self._run, highest_used(self._run)
        self._state = None
        if empty or number > known:
            config = read_resolved(run.config)
            self._state = self._queues.poll(run, config, number, recorded_job_id(run, number)).state
        if self._state is None or self._state.ended:
            self._settled = (empty, known)
            self._queues.forget(run)

    def adopt(self, journal: JournalWriter, say: Callable[[str], None]) -> None:
        """Complete the journal. The state comes first: a stopped run's job would be ended, another's replaced."""
        final, reason = journal.history.state.final, Message("location.journal_rebuilt")
        over = self._state is not None and self._state.ended
        if (self.alive and final) or (over and not final):
            journal.append(
                ev.StateChanged(state=RunState.FAILED if over else RunState.PENDING, reason=reason)
            )
        if self._state is not None or not final:
            adopt(journal, say)
        if over:
            close_attempts(journal, reason)
