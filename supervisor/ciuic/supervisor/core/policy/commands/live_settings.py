"""`ciuic set`: what changes while a run trains. The journal first; control.json follows it, whoever was killed between."""

from ciuic.formats.journal.events import HotSet
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.live_settings import checked, told
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message, join
from ciuic.states import Source
from ciuic.supervisor.core.messages.events import user
from ciuic.supervisor.core.model.actions import Action, Answer, PassOn
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.progress_sources import signal_of
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.profiles import order as profile
from ciuic.supervisor.core.policy.commands.profiles import refused


def set_as_asked(case: DecisionInput) -> tuple[Action, ...]:
    """The answers to what was asked, and control.json when it lags behind the journal."""
    asked = [item for item in case.observation.requests if item.kind is RequestKind.SET]
    return (*_pass_on(case), *(action for request in asked for action in _set(case, request)))


def _pass_on(case: DecisionInput) -> tuple[Action, ...]:
    control = case.observation.control
    if control is None or not case.seen or dict(control.hot) == dict(case.history.hot):
        return ()
    return (PassOn(attempt=control.attempt, reason=told(case.history.hot)),)


def _set(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    try:
        values, once = checked(request.settings, case.config)
    except ValueError as error:
        return (Answer(request=request, outcome=str(error), ok=False),)
    problem = _impossible(case, once)
    if problem:
        return (Answer(request=request, outcome=problem, ok=False),)
    code = "request.set_now" if case.verdict.trains else "request.set_at_start"
    applies = can(case.observation, case.config, Capability.LIVE_SETTINGS)
    code = code if applies else "request.only_stored"
    said = [Message(code, values=told(values))] if values else []
    said += [Message("request.checkpoint_next")] if "checkpoint" in once else []
    said += [Message("request.profile_next")] if "profile" in once else []
    if "checkpoint" in once and not applies:
        said.append(Message("request.custom_script"))
    # A program that trains without calling ciuic_progress does not read its orders either.
    reads = applies or any(signal_of(worker) is Source.PROGRAM for _, worker in case.observation.workers)
    ok = reads or not values or not case.verdict.trains
    events = (HotSet(values=values, by=request.by),) if values else ()
    answer = Answer(request=request, outcome=join(said), ok=ok, events=events)
    control = case.observation.control
    # At once: nobody may come back to a run whose watchdog is off.
    on = (PassOn(attempt=control.attempt, reason=told(values)),) if values and control and case.seen else ()
    return (*(_order(case, request, kind) for kind in once), answer, *on)


def _impossible(case: DecisionInput, once: tuple[str, ...]) -> str:
    if "profile" in once and (problem := refused(case, {})):
        return problem
    if "checkpoint" in once and (
        case.observation.control is None or not case.seen or not case.verdict.trains
    ):
        return Message("request.nothing_to_save")
    return ""


def _order(case: DecisionInput, request: Request, kind: str) -> PassOn:
    control, reason = case.observation.control, Message("request.by", by=user(request.by))
    assert control is not None
    if kind == OrderKind.PROFILE:
        return profile(case, f"{request.id}-p", reason)
    return PassOn(attempt=control.attempt, order=request.id, kind=OrderKind.CHECKPOINT, reason=reason)
