"""`ciuic cancel`: succeeds only when the run's jobs are gone, whatever its journal or its supervisor say."""

import math
import time
from collections.abc import Callable

from ciuic.config import ConfigError, read_resolved
from ciuic.formats.journal.history import History
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.requests import RequestKind, new_id, write_empty_request
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.messages import Message, join
from ciuic.slurm.job import declare_ended
from ciuic.slurm.location import Kind, Location, attempt_numbers, locate
from ciuic.slurm.scheduler.live_jobs import LiveJob
from ciuic.states import RunState
from ciuic.supervisor.adapters.leadership import OvertakenError, current_holder
from ciuic.supervisor.core.messages.events import user
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.policy.terminate import FORCE_S
from ciuic.supervisor.service.client import Outcome, await_answer, check_owner, send, user_name
from ciuic.supervisor.service.relocation import describe, original_in_use, running_jobs, take_over
from ciuic.system.errors import plainly

_GRACE_S = 10.0  # after this time the command no longer relies on the supervisor to end the job
_REPEAT_S = 10.0
_RECORD_S = 45.0  # a supervisor that has taken the request may need this long to trust Slurm's answer
_POLL_S = 0.5


def cancel(
    root: Root, run: RunDir, *, wait_s: float, say: Callable[[str], None], job_ended: bool = False
) -> Outcome:
    """`job_ended`: the user vouches that a local job on another host is over."""
    check_owner(run, RequestKind.CANCEL)
    if job_ended:
        for number in attempt_numbers(run):
            declare_ended(run, number)
    location, jobs = locate(run), _Jobs(run, wait_s)
    if location.kind is Kind.COPY:
        reason = original_in_use(run, location.origin)
        idle = Message("cancel.copy_without_job", origin=location.origin.path)
        return Outcome(ok=not reason, text=reason or idle)
    if _observed_only(run):
        return jobs.failure(Message("request.observe_only"))
    if location.kind is Kind.MOVED:
        return _cancel_moved(run, location, jobs)
    return _cancel_by_request(root, run, jobs, wait_s, say)


def _cancel_by_request(
    root: Root, run: RunDir, jobs: "_Jobs", wait_s: float, say: Callable[[str], None]
) -> Outcome:
    try:
        request = send(run, RequestKind.CANCEL)
    except OSError as error:
        return _cancel_without_request(run, jobs, error)
    try:
        fallback = _Fallback(supervisor_root(run), request, jobs, wait_s)
        answer = await_answer(root, run, request, RequestKind.CANCEL, wait_s, say, meanwhile=fallback)
    except (OSError, OvertakenError) as error:  # this command cannot act as the supervisor
        say(plainly(error))
        return _unrecorded() if jobs.end() else jobs.failure()
    if answer.ok:
        return answer if jobs.end() else jobs.failure()
    return _unrecorded() if answer.open and not jobs.poll() else jobs.failure(answer.text)


def _observed_only(run: RunDir) -> bool:
    try:
        return read_resolved(run.config).supervisor.observe_only and not has_own_supervisor(run)
    except ConfigError:
        return False


def _unrecorded() -> Outcome:
    return Outcome(ok=True, text=Message("cancel.unrecorded"))


def _cancel_moved(run: RunDir, location: Location, jobs: "_Jobs") -> Outcome:
    if not jobs.end():
        return jobs.failure()
    reason = Message("request.cancelled_by", by=user(user_name()))
    try:
        take_over(run, location, RunState.CANCELLED, reason)
    except (OSError, ConfigError) as error:  # no supervisor restarts a moved run
        return Outcome(ok=True, text=Message("cancel.journal_unwritten", error=plainly(error)))
    state = Message("request.state", state=label("state", RunState.CANCELLED))
    return Outcome(ok=True, text=join([state, Message("location.moved_here", origin=location.origin.path)]))


def _cancel_without_request(run: RunDir, jobs: "_Jobs", error: OSError) -> Outcome:
    """The request comes first if there is any way: a supervisor would restart a local job that just ends."""
    try:
        write_empty_request(run, f"{new_id(time.time())}-cancel")
    except OSError:
        lost = Message("cancel.request_unwritten", error=plainly(error))
        return (
            Outcome(ok=False, text=join([Message("cancel.gone"), lost])) if jobs.end() else jobs.failure(lost)
        )
    if not jobs.end():
        return jobs.failure(plainly(error))
    return Outcome(ok=True, text=join([_unrecorded().text, plainly(error)]))


class _Jobs:
    """Ends the run's jobs without a supervisor: gently, and by force after a minute."""

    def __init__(self, run: RunDir, wait_s: float) -> None:
        self._run, self._started = run, time.monotonic()
        self._deadline = self._started + wait_s
        self._signalled_at = -math.inf
        self.live: list[LiveJob] = []

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started

    def poll(self) -> list[LiveJob]:
        self.live = running_jobs(self._run)
        return self.live

    def signal(self) -> None:
        """Signal what the last poll found, unless that was done a moment ago."""
        reachable = any(item.pids or item.joined or (item.slurm and not item.doubt) for item in self.live)
        if reachable and time.monotonic() - self._signalled_at >= _REPEAT_S:
            self._signalled_at = time.monotonic()
            for item in self.live:
                item.end(force=self.elapsed_s >= FORCE_S)

    def end(self) -> bool:
        """Whether all are gone before the time is up."""
        while self.poll():
            self.signal()
            if time.monotonic() >= self._deadline or all(item.host for item in self.live):
                return False
            time.sleep(_POLL_S * (4 if any(item.slurm for item in self.live) else 1))
        return True

    def failure(self, reason: str = "") -> Outcome:
        left = self.live or self.poll()
        return Outcome(
            ok=False,
            text=join([reason, Message("cancel.not_ended", jobs=describe(left, self._run)) if left else ""]),
        )


class _Fallback:
    """Ends the jobs itself if a cancel request stays unanswered: the supervisor may be stuck or unable to write."""

    def __init__(self, root: Root, request: str, jobs: _Jobs, wait_s: float) -> None:
        self._root, self._request, self._jobs = root, request, jobs
        self._due_s = min(_GRACE_S, wait_s / 3)
        self._gone_s: float | None = None

    def __call__(self, history: History) -> Outcome | None:
        jobs = self._jobs
        if jobs.elapsed_s < self._due_s:
            return None
        live = jobs.poll()
        jobs.signal()
        self._due_s = jobs.elapsed_s + 4 * _POLL_S
        if live:
            self._gone_s, holder = None, current_holder(self._root)
            unreachable = all(item.host and (holder is None or holder.host != item.host) for item in live)
            return Outcome(ok=False, text="") if unreachable else None
        if self._gone_s is None:
            self._gone_s = jobs.elapsed_s
            return None
        recording = self._request in history.requests and jobs.elapsed_s - self._gone_s < _RECORD_S
        return None if recording else _unrecorded()
