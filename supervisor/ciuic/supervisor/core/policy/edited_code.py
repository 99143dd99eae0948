"""Stops a run whose agents have found that its next start would run edited code."""

from ciuic.formats.protocol.code import EDITED
from ciuic.messages import Message
from ciuic.states import RunState
from ciuic.supervisor.core.alerting.resuming import stopped
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.flush import flush_first, lost_work


def stop_for_edits(case: DecisionInput) -> tuple[Action, ...]:
    """An ended attempt's heartbeats stay readable after a resume, and say nothing about the next."""
    if not case.seen or case.newest is None or case.newest.ended is not None:
        return ()
    reports = (beat.health[EDITED] for _, beat in case.observation.agents if EDITED in beat.health)
    if (report := next(reports, None)) is None:
        return ()
    names, more = ", ".join(map(one_line, report["files"])), report["count"] - len(report["files"])
    files = Message("phrase.and_more", names=names, count=more) if more else names
    reason, advice = (
        Message("code.edited", files=files),
        Message("code.fix", ciuic="ciuic", run=case.history.run),
    )
    alert = stopped(case.history, Message("code.title"), [reason, lost_work(case), advice])
    return flush_first(case) or (*case.tell(alert), *case.state(RunState.FAILED, reason))
