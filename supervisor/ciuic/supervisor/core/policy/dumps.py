"""When stack dumps are collected: before hung workers are killed, and on request."""

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Judged
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message, join
from ciuic.supervisor.core.detect.evidence import order_for
from ciuic.supervisor.core.messages.events import summary, user
from ciuic.supervisor.core.model.actions import Action, Answer, TakeEvidence, Wait
from ciuic.supervisor.core.model.context import is_fresh
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.case import DecisionInput

PATIENCE_S = 6.0  # the agents need 3 s at most, and a moment to read the order


def evidence_first(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    """What comes before the job of a hung generation is ended; () when nothing does (any more).

    A restart in place does not come here: its order travels with the prepare, and costs no round of its own.
    """
    generation, control, order = case.generation, case.observation.control, order_for(failure)
    if not order or generation is None or generation.evidence is not None or generation.failed_at is None:
        return ()
    until = generation.failed_at + PATIENCE_S
    if control is None or not case.seen or not generation.failed_at <= case.now < until:
        return ()
    if not any(case.is_fresh(seen) for seen in case.observation.nodes):
        return ()
    if carried_out(case.observation, case.config, order):
        return ()
    wait = Wait(until=until, reason=Message("policy.dumping"))
    if any(item.id == order for item in control.orders):
        return (wait,)
    take = TakeEvidence(
        attempt=failure.attempt,
        order=order,
        kind=OrderKind.EVIDENCE,
        reason=Message("policy.hung", reason=failure.reason),
    )
    return (take, wait)


def dump_as_asked(case: DecisionInput) -> tuple[Action, ...]:
    """What `ciuic dump` asks for, and its answers."""
    asked = [item for item in case.observation.requests if item.kind is RequestKind.DUMP]
    return tuple(action for request in asked for action in _dump(case, request))


def _dump(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    kept, control = case.history.dumps.get(request.id), case.observation.control
    if kept is not None:
        if not kept.nodes:
            return (Answer(request=request, outcome=Message("request.dump_failed"), ok=False),)
        missing = Message("event.missing_nodes", nodes=", ".join(kept.missing)) if kept.missing else ""
        outcome = join([kept.path, summary(kept.digest), missing], "lines")
        return (Answer(request=request, outcome=outcome, ok=True),)
    live = any(worker.exit_code is None and case.is_fresh(seen) for seen, worker in case.observation.workers)
    ordered = control is not None and any(item.id == request.id for item in control.orders)
    if ordered:
        return ()
    if not live or not case.seen or control is None:
        return (Answer(request=request, outcome=Message("request.nothing_to_dump"), ok=False),)
    return (
        TakeEvidence(
            attempt=control.attempt,
            order=request.id,
            kind=OrderKind.DUMP,
            reason=Message("request.by", by=user(request.by)),
        ),
    )


def carried_out(observation: Observation, config: RunConfig, order: str) -> bool:
    """Whether every agent that is there has done with this order."""
    return all(
        seen.beat is not None and order in seen.beat.orders_done
        for seen in observation.nodes
        if is_fresh(seen, observation, config)
    )
