"""Sends a request to the running supervisor, or executes it directly when there is none."""

import contextlib
import getpass
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ciuic.config import ConfigError, read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import RequestDone
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.requests import Request, RequestKind, new_id, read_requests, write_request
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.messages import Message
from ciuic.messages.compose import aside, because
from ciuic.slurm.scheduler.timeouts import telling
from ciuic.states import JobState
from ciuic.supervisor.adapters.adoption import displacement
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.leadership import Leadership, RefusedError, current_holder, take
from ciuic.supervisor.adapters.requests import answer
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.policy.commands.silences import heard
from ciuic.supervisor.notify.http import TIMEOUT_S
from ciuic.supervisor.service.daemon import make_services
from ciuic.supervisor.service.reconcile import RunReconciler
from ciuic.supervisor.service.takeover import Takeover
from ciuic.system.files import FileLock, lock_is_held
from ciuic_hook.shared.saves.ownership import owner_of

_POLL_S = 0.1


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`open`: the time was up before an answer came."""

    ok: bool
    text: str
    open: bool = False


def ask(
    root: Root,
    run: RunDir,
    kind: RequestKind,
    *,
    wait_s: float,
    say: Callable[[str], None],
    args: Mapping[str, Any] | None = None,
) -> Outcome:
    """Write the request, and see to it that it is answered. Takes the locks when no supervisor holds them."""
    check_owner(run, kind)
    if reason := displacement(run):
        return Outcome(ok=False, text=reason)
    return await_answer(root, run, send(run, kind, args), kind, wait_s, say)


def check_owner(run: RunDir, kind: RequestKind) -> None:
    """Raises PermissionError for another user's run."""
    if (owner := owner_of(run.path)) != os.getuid():
        raise PermissionError(
            Message("request.not_owner", run=run.run_id, uid=owner, request=label("request", kind))
        )


def send(run: RunDir, kind: RequestKind, args: Mapping[str, Any] | None = None) -> str:
    """Write a request and return its id."""
    request = Request(id=new_id(time.time()), kind=kind, by=user_name(), args=args or {})
    write_request(run, request)
    return request.id


def user_name() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container may run as a uid that its image does not know
        return str(os.getuid())


def await_answer(
    root: Root,
    run: RunDir,
    request_id: str,
    kind: RequestKind,
    wait_s: float,
    say: Callable[[str], None],
    *,
    meanwhile: Callable[[History], Outcome | None] = lambda _: None,
) -> Outcome:
    """`meanwhile` is called while there is no answer, and may give one."""
    root = supervisor_root(run) if has_own_supervisor(run) else root
    watch = _Watch(run, request_id, meanwhile)
    deadline = time.monotonic() + wait_s
    with telling(say, Message(f"request.await_{_waited_for(run, kind)}", seconds=wait_s)):
        outcome = _outcome(root, run, kind, watch, deadline, say)
    watch.poll()  # with no time to wait, the journal has not been read yet
    unanswered = Message("request.unanswered", seconds=wait_s, id=request_id, state=watch.where)
    return outcome or Outcome(ok=False, text=unanswered, open=True)


def _waited_for(run: RunDir, kind: RequestKind) -> str:
    if kind in {RequestKind.PROFILE, RequestKind.DUMP}:
        return "job"
    with contextlib.suppress(ConfigError):
        return "slurm" if executor_of(read_resolved(run.config).job).scheduler else "job"
    return "outcome"


def _outcome(
    root: Root, run: RunDir, kind: RequestKind, watch: "_Watch", deadline: float, say: Callable[[str], None]
) -> Outcome | None:
    """The answer to the request, whoever gives it; None when the time is up."""
    while time.monotonic() < deadline:
        if outcome := watch.poll() or watch.meanwhile(watch.history):
            return outcome
        if not (lock_is_held(root.supervisor(os.getuid()).lock) or current_holder(root)):
            try:
                leadership = take(root, command=kind.value)
            except RefusedError as error:
                say(str(error))  # somebody was quicker: then it answers
            else:
                if not kind.only_told:
                    return _ourselves(run, leadership, watch, deadline, say)
                _hear_ourselves(run, leadership, say)
        time.sleep(_POLL_S)
    return None


def _hear_ourselves(run: RunDir, leadership: Leadership, say: Callable[[str], None]) -> None:
    """Answer what concerns the alerts, and leave everything else of the run alone."""
    lock = FileLock(run.lock)
    try:
        if not lock.acquire(f"ciuic, pid {os.getpid()}, epoch {leadership.epoch}\n"):
            return  # whoever holds it answers, or the next try does
        journal = JournalWriter(run, clock=time.time, epoch=leadership.epoch, guard=leadership.check)
        with contextlib.closing(journal):
            for action in heard(journal.history, read_requests(run), time.time()):
                answer(journal, action, say)
    finally:
        lock.release()
        leadership.release()


def _ourselves(
    run: RunDir, leadership: Leadership, watch: "_Watch", deadline: float, say: Callable[[str], None]
) -> Outcome:
    """Be the supervisor of this one run until the wish is carried out."""
    say(Message("request.no_supervisor"))
    logged: list[str] = []  # in one iteration; a refusal is printed without them
    own = has_own_supervisor(run)  # its jobs start where its command runs, which may not be here
    services = replace(make_services(leadership, logged.append), dedicated=own, submits=not own)
    reconciler, takeover = RunReconciler(run, services), None
    try:
        while time.monotonic() < deadline:
            leadership.check()
            leadership.beat()
            if own:  # a job on another machine may end meanwhile, and the queue here cannot see that
                with contextlib.suppress(OSError, ValueError):  # the tick reports a damaged directory
                    takeover = takeover or Takeover(run)
                    takeover.poll(watch.history)
            reconciler.tick()
            done = watch.poll()
            if done is not None and not done.ok:
                logged.clear()
            while logged:
                say(logged.pop(0))
            if done is not None and (not done.ok or ((own or watch.at_rest) and watch.passed_on)):
                return done
            if done is None and (outcome := watch.meanwhile(watch.history)):
                return outcome
            time.sleep(max(_POLL_S, min(1.0, reconciler.due_at - time.monotonic())))
        pending = aside(Message("request.timed_out"), _unheard(reconciler))
        text = Message("request.outcome_and_state", outcome=pending, state=watch.where)
        return Outcome(ok=False, text=text, open=watch.poll() is None)
    finally:
        services.alerts.wait(TIMEOUT_S + 1)
        reconciler.release()
        leadership.release()
        for line in logged:
            say(line)


def _unheard(reconciler: RunReconciler) -> str:
    """Why the job state is unavailable; empty if it is known."""
    job = reconciler.shown.observation.job if reconciler.shown else None
    return job.reason if job and job.state is JobState.UNKNOWN else ""


class _Watch:
    """Follows the journal for the answer to one request."""

    def __init__(self, run: RunDir, request_id: str, meanwhile: Callable[[History], Outcome | None]) -> None:
        self._run, self.meanwhile, self.history = run, meanwhile, History()
        self._reader = JournalReader(run.journal)
        self._id = request_id
        self._done: RequestDone | None = None

    def poll(self) -> Outcome | None:
        """The answer; None while there is none."""
        events = self._reader.new()
        self.history = fold(events, self.history)
        for body in (event.body for event in events):
            if isinstance(body, RequestDone) and body.id == self._id:
                self._done = body
        done = self._done
        return Outcome(ok=done.ok, text=done.outcome) if done else None

    @property
    def at_rest(self) -> bool:
        """Whether nothing of the wish is left to do: the job is over, or the one that was wanted is submitted."""
        newest = self.history.newest
        if self.history.state.final:
            return newest is None or newest.ended is not None or newest.submitted_at is None
        return newest is not None and newest.submitted_at is not None and newest.ended is None

    @property
    def passed_on(self) -> bool:
        """Whether the agents of a job that goes on can read what was set: they know nothing of the journal."""
        try:
            control = read_control(self._run)
        except ValueError:  # damaged: the next round writes it anew
            return False
        newest = self.history.newest
        if control is None or newest is None or self.history.state.final or control.attempt != newest.number:
            return True
        return dict(control.hot) == dict(self.history.hot)

    @property
    def where(self) -> str:
        history = self.history
        reason = history.queue_silent[1] if history.queue_silent else history.reason
        return because(Message("request.current_state", state=label("state", history.state)), reason)
