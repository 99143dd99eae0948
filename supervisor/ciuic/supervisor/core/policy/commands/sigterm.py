"""A pause that stands for a platform's SIGTERM. Unlike a person's, it lasts only until the command is repeated."""

from collections.abc import Collection, Mapping

from ciuic.formats.journal.events import AlertQueued, Body, RequestTaken, StateChanged
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.requests import RequestKind
from ciuic.messages import Message, code_of
from ciuic.states import RunState
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.alerting.command import BY_PLATFORM
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.policy.case import DecisionInput

SIGTERM = "sigterm"  # an argument of the pause: the machine that got the signal
AUTOMATIC = "automatic"  # an argument of the resume that follows it
NODES_MISSING = "platform.gave_up"
LEFT_TO_PLATFORM = "platform.restart_needed"

Pauses = Mapping[str, str]  # request id → the machine that got SIGTERM; empty for a person's request


def pauses_after(pauses: Pauses, body: Body, history: History) -> Pauses:
    """The pauses in force after this event. A resume lifts those that are done."""
    if isinstance(body, RequestTaken) and body.request == RequestKind.PAUSE:
        return {**pauses, body.id: str(body.args.get(SIGTERM, ""))}
    if isinstance(body, StateChanged) and body.state == RunState.PENDING:
        return {request: machine for request, machine in pauses.items() if request in history.requests}
    return pauses


def may_continue(history: History, pauses: Pauses, *, earlier: Collection[str], machine: str) -> bool:
    """Whether a command on `machine` lifts the pause. `earlier`: the requests from before it started.

    A later SIGTERM on the same machine ends it too. One elsewhere means that this command is the replacement.
    """
    lifted = (where and (request in earlier or where != machine) for request, where in pauses.items())
    return history.state is RunState.PAUSED and bool(pauses) and all(lifted)


def lost_allocation(history: History, pauses: Pauses) -> bool:
    """Whether the run is paused only because its allocation is over, or its commands must be started again."""
    over = code_of(history.reason) in {
        "allocation.ended",
        "allocation.ending",
        NODES_MISSING,
        LEFT_TO_PLATFORM,
    }
    return history.state is RunState.PAUSED and over and all(pauses.values())


def pause_code(reason: str) -> str:
    """The code of the clause that says who or what has paused the run."""
    return code_of(reason.args.get("parts", [reason])[0] if isinstance(reason, Message) else reason)


def pause_without_nodes(case: DecisionInput, awaited: str, since: float) -> tuple[Action, ...]:
    """Nodes that wait for others hold their GPUs, and a platform may start nothing until all have exited."""
    limit_s = case.config.supervisor.orphan_s
    if min(case.now - since, case.observation.watched_s) < limit_s:
        return ()
    reason = Message("platform.gave_up", awaited=awaited, seconds=limit_s)
    return (*case.tell(paused_alert(case.history, reason)), *case.state(RunState.PAUSED, reason))


def leave_to_platform(case: DecisionInput, failure: str) -> tuple[Action, ...]:
    """The commands fail as the program would without ciuic, and their next start continues the run."""
    reason = Message("platform.restart_needed", failure=failure)
    return (*case.tell(paused_alert(case.history, reason)), *case.state(RunState.PAUSED, reason))


def paused_alert(history: History, reason: str) -> AlertQueued:
    return build_alert(
        history,
        key=f"paused:{history.at[0]}",
        place=f"a{history.at[0]:04d}{BY_PLATFORM}",
        title=label("state", RunState.PAUSED),
        lines=[reason, Message("run_id.how_it_continues")],
    )


def continued_alert(history: History, *, anew: bool) -> AlertQueued:
    return build_alert(
        history,
        key=f"continued:{history.at[0]}",
        place=f"a{history.at[0]:04d}",
        severity="info",
        answers="warning",
        title=Message("run_id.continued_title"),
        lines=[Message("run_id.continued"), Message("resume.from_the_beginning") if anew else ""],
    )


def refused_alert(history: History, why: str) -> AlertQueued:
    """The alert of the pause has said that the run would continue."""
    return build_alert(
        history,
        key=f"not-continued:{history.at[0]}",
        place=f"a{history.at[0]:04d}",
        severity="critical",
        title=Message("run_id.not_continued_title"),
        lines=[why],
    )
