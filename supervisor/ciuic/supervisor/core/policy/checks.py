"""Alerts for findings about a resume that no recovery alert carries."""

from ciuic.messages import Message
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.messages.checks import clause, problems
from ciuic.supervisor.core.model.actions import Action, SetState, Tell
from ciuic.supervisor.core.model.snapshots import newest_first
from ciuic.supervisor.core.policy.case import DecisionInput


def with_check_alerts(case: DecisionInput, plan: tuple[Action, ...]) -> tuple[Action, ...]:
    history = case.history
    ends = history.state.final or any(isinstance(it, SetState) and it.state.final for it in plan)
    awaited = history.open_failure is not None and case.failure is None and not ends
    carried = any(isinstance(it, Tell) and it.alert.key.startswith("recovered:") for it in plan)
    for at, item in newest_first(history):
        check = item.check
        if check is None or check is item.check_told or (at == history.at and (awaited or carried)):
            continue
        if check.notable and not check.stops and (new := check.without(item.check_told)).notable:
            inexact = new.result == "inexact"
            first, *rest = filter(None, [*problems(new), clause("changed", new.changed)])
            alert = build_alert(
                history,
                key=f"checked:{at[0]}.{at[1]}",
                place=f"n{len(check.lost + check.changed + check.differs)}-s{check.repeated_step}",
                title=Message("resume_check.inexact_title" if inexact else "resume_check.changed_title"),
                lines=[Message("resume_check.at", step=new.step, result=first), *rest],
            )
            plan = (Tell(alert=alert), *plan)
    return plan
