"""A run with `--id` whose watchdog is off, or which is only observed: its supervisor ends and restarts nothing by itself.

It still serves requests and readmits nodes, because a platform that starts the command again expects it to train.
"""

from dataclasses import replace

from ciuic.config.sections.run import Metadata
from ciuic.formats.protocol.requests import RequestKind
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.alerting import failures
from ciuic.supervisor.core.model.actions import Action, Tell
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.sigterm import leave_to_platform
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.flush import flush_first


def is_tolerated(verdict: Verdict, observation: Observation) -> bool:
    """Whether only a watchdog would call this a failure. A pause does not wait for a hung program to save."""
    pausing = any(request.kind is RequestKind.PAUSE for request in observation.requests)
    return not pausing and verdict.kind in {VerdictKind.HUNG, VerdictKind.TOO_SLOW, VerdictKind.DIVERGED}


def decide_unmanaged(case: DecisionInput) -> tuple[Action, ...]:
    history, observation, config, verdict = case.history, case.observation, case.config, case.verdict
    policy = config.supervisor.model_copy(update={"observe_only": False})
    saves = config.checkpoint.model_copy(update={"without_resume": "restart"})  # as it would without ciuic
    managed = config.model_copy(update={"supervisor": policy, "checkpoint": saves, "metadata": Metadata()})
    idle = history.state.final or case.newest is None or case.newest.ended is not None
    stopping = any(item.kind in {RequestKind.PAUSE, RequestKind.CANCEL} for item in observation.requests)
    if not (idle or stopping or case.pausing) and case.failure and case.failure.cause != Cause.NODE_FAILURE:
        actions = flush_first(replace(case, config=managed)) or leave_to_platform(case, case.failure.reason)
    elif not (idle or observation.requests or case.failure) and is_tolerated(verdict, observation):
        seen = judgement(observation, verdict)
        actions = case.tell(failures.failed(history, config, seen, "observe", observation.checkpoint, 0))
    else:
        actions = decide(history, observation, verdict, managed, case.now)
    return tuple(action for action in actions if config.metadata.watched or not isinstance(action, Tell))
