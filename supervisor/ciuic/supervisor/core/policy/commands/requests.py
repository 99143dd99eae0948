"""What people ask for: pause, resume, cancel. A request stays open until what it asks for is done."""

from collections.abc import Iterable

from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import RequestTaken
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.formats.snapshots.preservation import Ending
from ciuic.messages import Message, code_of, join
from ciuic.states import ControlPhase, JobState, Phase, RunState, VerdictKind
from ciuic.supervisor.core.alerting import failures, variables
from ciuic.supervisor.core.detect.exits import DEAF
from ciuic.supervisor.core.messages.events import user
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import (
    Action,
    Answer,
    Reconfigure,
    SaveAndLeave,
    SetState,
    Submit,
    Wait,
)
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.snapshots import corruption, degraded, holders
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.profiles import kept_for
from ciuic.supervisor.core.policy.commands.sigterm import (
    AUTOMATIC,
    SIGTERM,
    continued_alert,
    pause_code,
    paused_alert,
    refused_alert,
)
from ciuic.supervisor.core.policy.flush import lost_work
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.core.policy.resuming import _advice, lacks_method, would_start_over
from ciuic.supervisor.core.policy.skipping import refuse_skip, skip_as_asked
from ciuic.supervisor.core.policy.terminate import LEAVE_S, close, end_job

# An argument of a resume: the run was waiting for variables. It may go on before the request is read.
FOR_VARIABLES = "for_variables"
_LASTING = frozenset({RequestKind.PAUSE, RequestKind.CANCEL, RequestKind.RESUME})


def request_events(history: History, requests: Iterable[Request]) -> tuple[RequestTaken, ...]:
    """The news of requests whose effects take a while: the journal tells who asked before it tells what came of it."""
    return tuple(
        RequestTaken(id=item.id, request=item.kind, by=item.by, args=item.args)
        for item in requests
        if item.kind in _LASTING and item.id not in history.requests
    )


def refuse_impossible(case: DecisionInput) -> tuple[Action, ...]:
    """Answers to requests that nothing need be done for, while the run goes on."""
    pausing = case.pausing or _first(case, RequestKind.PAUSE) is not None
    cancel = _first(case, RequestKind.CANCEL)
    # A resume waits until the pause or cancellation that came before it is done.
    kinds = {RequestKind.UNKNOWN} if pausing else {RequestKind.UNKNOWN, RequestKind.RESUME}
    return tuple(
        _not_possible(case, request)
        for request in case.observation.requests
        if (request.kind in kinds or (AUTOMATIC in request.args and case.history.state is RunState.PENDING))
        and not (request.kind is RequestKind.RESUME and cancel and cancel.id < request.id)
    )


def stop_as_asked(case: DecisionInput) -> tuple[Action, ...] | None:
    """What cancel and pause do while the run goes on, None when neither is asked for. Cancel beats pause."""
    cancel = _first(case, RequestKind.CANCEL)
    if cancel is not None:
        return _stop(case, RunState.CANCELLED, Message("request.cancelled_by", by=user(cancel.by)), cancel)
    pause = _first(case, RequestKind.PAUSE)
    if pause is not None or case.pausing:
        by = Message("request.paused_by", by=user(pause.by)) if pause else label("state", RunState.PAUSED)
        by = Message("run_id.paused") if pause and SIGTERM in pause.args else by
        by = Message("platform.paused", node=pause.args["node"]) if pause and "node" in pause.args else by
        return _stop(case, RunState.PAUSED, by, pause)
    return None


def answer_final(case: DecisionInput) -> tuple[Action, ...]:
    """The oldest request of a run that is over. One a tick: its answer may change the state."""
    if not case.observation.requests:
        return ()
    request, state = case.observation.requests[0], case.history.state
    if request.kind is RequestKind.PROFILE and (kept := kept_for(case, request)) is not None:
        return (kept,)
    match request.kind:
        case RequestKind.RESUME if state is not RunState.COMPLETED:
            return _resume(case, request)
        case RequestKind.CANCEL if state is not RunState.COMPLETED:
            reason = Message("request.cancelled_by", by=user(request.by))
            if state is RunState.FAILED:
                reason = Message(
                    "request.cancelled_after_failure", by=user(request.by), reason=case.history.reason
                )
            done = case.state(RunState.CANCELLED, reason)
            return (
                *done,
                Answer(
                    request=request,
                    outcome=Message("request.state", state=label("state", RunState.CANCELLED)),
                    ok=True,
                ),
            )
        case RequestKind.PAUSE if state is RunState.PAUSED:
            return (
                *_take_over_pause(case, request),
                Answer(
                    request=request, outcome=Message("request.state", state=label("state", state)), ok=True
                ),
            )
        case _:
            return (_not_possible(case, request),)


def _take_over_pause(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    """A pause that the command's next start would have lifted now lasts until `resume`."""
    if SIGTERM in request.args or pause_code(case.history.reason) == "request.paused_by":
        return ()
    return (SetState(state=RunState.PAUSED, reason=Message("request.paused_by", by=user(request.by))),)


def _resume(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    newest = case.newest
    if newest is not None and newest.ended is None and not (case.unborn and not case.job_state.alive):
        return ()  # never two attempts alive: first the old job's end is recorded
    if refused := refuse_skip(case, request):
        return refused
    if request.settings and case.history.changed_for != request.id:
        return (Reconfigure(request=request),)  # what follows is decided with the new settings
    if would_start_over(case.observation, case.history, case.config):
        advice = Message("resume.declare", advice=_advice(case.observation, case.history, case.config))
        refusal = Message("resume.refused", advice=advice)
        told = case.tell(refused_alert(case.history, refusal)) if AUTOMATIC in request.args else ()
        return (*told, Answer(request=request, outcome=refusal, ok=False))
    if instead := _choose_alerts(case, request) or skip_as_asked(case, request):
        return instead
    automatic = AUTOMATIC in request.args
    reason = Message("run_id.continued") if automatic else Message("request.resumed_by", by=user(request.by))
    anew = case.history.resume_method in {"", "none"} and lacks_method(
        case.observation, case.history, case.config
    )
    outcome = join([Message("request.resumed"), Message("resume.from_the_beginning") if anew else ""])
    outcome = join([outcome, variables.lost_alerts(case.history, case.config)])
    return (
        SetState(state=RunState.PENDING, reason=reason),
        *(case.tell(continued_alert(case.history, anew=anew)) if automatic else ()),
        Answer(request=request, outcome=outcome, ok=True),
    )


def _choose_alerts(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    """Not if the run's command will bring a supervisor of its own, on another machine."""
    elsewhere = "elsewhere" in request.args or executor_of(case.config.job).nodes_join
    refusal = "" if elsewhere else variables.refusal(case.history, case.config)
    return (Answer(request=request, outcome=refusal, ok=False),) if refusal else ()


def _stop(case: DecisionInput, state: RunState, reason: str, request: Request | None) -> tuple[Action, ...]:
    """Toward a run without a job, whatever it takes; then the state and the answer."""
    newest = case.newest
    if newest is None or newest.ended is not None:
        return _stopped(case, state, reason, request)
    if case.unborn:
        return _stop_unborn(case, state, reason, request)
    if case.job_over:  # after SIGTERM its end was asked for, which control.json must show from now on
        unordered = request and SIGTERM in request.args and case.seen and not (case.pausing or case.failure)
        order = (SaveAndLeave(attempt=newest.number, reason=reason),) if unordered else ()
        return (*order, *_stopped(case, state, reason, request, closing=close(case, reason)))
    # Agents that are told to save would write their snapshots in place of the dead workers.
    unsafe = case.failure is not None and bool(case.observation.snapshots) and bool(corruption(case.history))
    if state is RunState.CANCELLED or unsafe:
        return end_job(case, reason, _ending(state))
    return _pause(case, reason)


def _ending(state: RunState) -> Ending:
    return Ending.CANCELLED if state is RunState.CANCELLED else Ending.INTERRUPTED


def _pause(case: DecisionInput, reason: str) -> tuple[Action, ...]:
    """Save, leave, and end the job only if that does not come about."""
    newest = case.newest
    assert newest is not None
    asked: tuple[Action, ...] = ()
    if case.seen and not case.pausing:
        asked = (SaveAndLeave(attempt=newest.number, reason=reason),)
    if case.seen and case.observation.job.suspended:  # it saves when it is resumed
        return (*asked, Wait(until=case.now + LEAVE_S, reason=case.verdict.reason))
    if case.job_state in {JobState.PENDING, JobState.HELD}:  # nothing to save yet
        return (*asked, *end_job(case, reason))
    if asked:
        return asked
    if case.failure is not None or _stalls_before_save(case):
        why = (case.failure or case.verdict).reason
        return end_job(case, Message("request.save_failed", request=reason, reason=why))
    late = case.verdict.detected_s > LEAVE_S and case.verdict.step >= 0 and not _training(case)
    if late or case.deserted:
        return end_job(case, Message("request.agents_linger", request=reason))
    return (Wait(until=case.now + LEAVE_S, reason=Message("request.saving")),)


def _stalls_before_save(case: DecisionInput) -> bool:
    """Whether a snapshot must stand in for the save of workers that stand still. Without one, they get their time."""
    observation, idle = case.observation, not case.verdict.limits.get("working")
    if case.verdict.kind is not VerdictKind.STALLED or not idle:
        return False
    if any(worker.phase is Phase.SAVE for _, worker in observation.workers):
        return False
    step = max((observation.snapshots[node].step for node in holders(case.history, observation)), default=-1)
    return step >= 0 and not degraded(case.history, observation)


def _training(case: DecisionInput) -> bool:
    return any(worker.exit_code is None for _, worker in case.observation.workers)


def _stop_unborn(
    case: DecisionInput, state: RunState, reason: str, request: Request | None
) -> tuple[Action, ...]:
    """Whether a job exists is in doubt. control.json makes sure that one which does will not start."""
    newest = case.newest
    assert newest is not None
    if case.job_state.alive:  # a submission that finds its job adopts it; then it can be ended
        return (Submit(attempt=newest.number, reason=newest.reason, exclude=newest.exclude),)
    control = case.observation.control
    fence: tuple[Action, ...] = ()
    if case.seen and control is not None and control.phase in {ControlPhase.PREPARE, ControlPhase.GO}:
        fence = (SaveAndLeave(attempt=newest.number, reason=reason),)
    unknown = case.seen and case.job_state is JobState.UNKNOWN and not newest.submit_impossible
    if unknown or case.may_have_gone_in:
        return (*fence, Wait(until=case.now + LEAVE_S, reason=Message("request.job_unknown")))
    return (
        *fence,
        *_stopped(case, state, reason, request, closing=close(case, Message("policy.never_submitted"))),
    )


def newest_checkpoint(observation: Observation, *, custom_script: bool = False) -> str:
    """What a stopped run would resume from."""
    saved = observation.checkpoint
    if saved is None and custom_script:
        return Message("resume.none_known")
    if saved is not None and not saved.step_known:
        return Message("signals.newest_checkpoint", path=saved.path)
    return (
        Message("request.newest_checkpoint", step=saved.step) if saved else Message("request.no_checkpoint")
    )


def _stopped(
    case: DecisionInput,
    state: RunState,
    reason: str,
    request: Request | None,
    closing: tuple[Action, ...] = (),
) -> tuple[Action, ...]:
    """State, then the end of the attempt, then the answer: killed in between, the next tick goes on from there."""
    recorded = can(case.observation, case.config, Capability.RESUME_RECORD)
    kept = [newest_checkpoint(case.observation, custom_script=not recorded)]
    unsaved = [item for item in case.observation.exits if item.code == DEAF and state is RunState.PAUSED]
    if any(item.stand_in for item in unsaved):  # one record for all ranks of a node
        kept.append(Message("request.program_did_not_save"))
    elif unsaved:
        kept.append(Message("request.signal_ignored", count=len(unsaved)))
    elif case.newest and case.newest.cancel and code_of(case.newest.cancel.reason) == "request.save_failed":
        kept.append(Message("request.program_did_not_save"))
    kept.append(loss := lost_work(case, _ending(state)))
    outcome = join([Message("request.state", state=label("state", state)), *kept])
    answers = tuple(
        Answer(request=item, outcome=outcome, ok=item.kind is _asks_for(state))
        for item in case.observation.requests
        if item == request
        or (item.kind is RequestKind.PAUSE and (state is RunState.CANCELLED or SIGTERM in item.args))
    )
    alert = failures.ended_by_request(case.history, state, join([reason, loss]))
    if request and SIGTERM in request.args:
        alert = paused_alert(case.history, join([reason, *kept]))
    told = case.tell(alert) if alert else ()
    return (*told, *case.state(state, join([reason, *kept])), *closing, *answers)


def _asks_for(state: RunState) -> RequestKind:
    return RequestKind.CANCEL if state is RunState.CANCELLED else RequestKind.PAUSE


def _first(case: DecisionInput, kind: RequestKind) -> Request | None:
    return next((item for item in case.observation.requests if item.kind is kind), None)


def _not_possible(case: DecisionInput, request: Request) -> Answer:
    state = case.history.state
    match request.kind:
        case RequestKind.UNKNOWN:
            code = "request.unknown"
        case RequestKind.RESUME if (
            not state.final and case.history.changed_for != request.id and request.settings
        ):
            code = "request.pause_first"
        # A resume that was interrupted halfway, or that of another node.
        case RequestKind.RESUME if (
            state is RunState.PENDING
            or FOR_VARIABLES in request.args
            or ((AUTOMATIC in request.args or waits_for_variables(case.history)) and not state.final)
        ):
            return Answer(request=request, outcome=Message("request.resumed"), ok=True)
        case RequestKind.RESUME:
            code = "request.not_resumable"
        case RequestKind.SET if state.final and state is not RunState.COMPLETED:
            of_config = all("." in item.partition("=")[0] for item in request.settings)
            code = "request.set_with_resume" if of_config else "request.resume_first"
        case RequestKind.PROFILE if request.id in case.history.profiles_asked:
            code = "request.profile_interrupted"
        case _:
            code = "request.not_applicable"
    outcome = Message(code, state=label("state", state), request=label("request", request.kind))
    return Answer(request=request, outcome=outcome, ok=False)
