"""Reads and summarises the agents' dumps, once for each failure and each request."""

from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.formats.journal.events import EvidenceKept
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.formats.layout import RunDir, by_number
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.evidence import NodeEvidence, evidence_nodes, readable_evidence
from ciuic.states import VerdictKind
from ciuic.supervisor.core.detect.deadlock import mismatch, waiting_ranks
from ciuic.supervisor.core.detect.evidence import accused, digest, loading_ranks
from ciuic.supervisor.core.detect.hang import advanced_s
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.dumps import PATIENCE_S, carried_out

_READ = 256  # nodes whose evidence is read for the digest, the suspects' first
_NAMED = 64  # suspects at most, as of a verdict
_OLD_S = 120.0  # what has not come by then does not come


def evidence_events(
    run: RunDir, history: History, observation: Observation, config: RunConfig, now: float
) -> tuple[EvidenceKept, ...]:
    """Events for what has come since the journal last spoke of it. `now`: the journal's clock."""
    found = _asked(run, JudgeInput(observation=observation, history=history, config=config, now=now))
    for attempt in history.attempts[-2:]:
        for generation in attempt.generations[-2:]:
            kept = _of_failure(run, attempt, generation, now)
            if kept is not None:
                found.append(kept)
    return tuple(found)


def _asked(run: RunDir, inputs: JudgeInput) -> list[EvidenceKept]:
    history, observation, control = inputs.history, inputs.observation, inputs.observation.control
    wanted = [order for order in control.orders if order.kind == OrderKind.DUMP] if control else []
    found = []
    for order in wanted:
        if order.id in history.dumps or not carried_out(observation, inputs.config, order.id):
            continue
        at = observation.generation
        places = sorted(run.attempt(observation.attempt).path.glob(f"evidence/g*/{order.id}"))
        if places:
            at = int(places[-1].parent.name.removeprefix("g"))
        stall = history.open_stall
        first = stall.seen.nodes if stall else ()
        kept, read = _kept(run, observation.attempt, at, observation.members, first, order.id)
        of_stall = any(item.dump_order == order.id for item in history.stalls)
        if not of_stall and at == observation.generation and (seconds := advanced_s(inputs)) is not None:
            found.append(replace(kept, digest=digest(read, seconds)))
            continue
        kept = replace(kept, waiting=waiting_ranks(read), mismatch=mismatch(read))
        batch = next((text for node in read for text in node.batches.values() if text), "")
        found.append(replace(kept, loading=loading_ranks(read)[:_NAMED], batch=batch))
    return found


def _of_failure(
    run: RunDir, attempt: AttemptHistory, generation: GenerationHistory, now: float
) -> EvidenceKept | None:
    failure, at = generation.failure, generation.failed_at
    if failure is None or at is None or generation.evidence is not None or not 0 <= now - at < _OLD_S:
        return None
    there = set(evidence_nodes(run.attempt(attempt.number).evidence(generation.number)))
    hung = failure.verdict == VerdictKind.HUNG
    expected = set(generation.members) if hung else set(failure.nodes[:1])
    if not there or not (expected <= there or now - at > PATIENCE_S):
        return None
    kept, read = _kept(run, attempt.number, generation.number, tuple(expected), failure.nodes, "")
    if not hung:
        return kept  # survivors of a crash wait for whom they have lost: nobody is to blame for that
    told = accused(read)
    return replace(kept, suspects=told.ranks[:_NAMED], phase=told.phase)


def _kept(
    run: RunDir,
    attempt: int,
    generation: int,
    expected: tuple[str, ...],
    first: tuple[str, ...],
    order: str,
) -> tuple[EvidenceKept, list[NodeEvidence]]:
    directory = run.attempt(attempt).evidence(generation)
    if order:
        directory /= order
    nodes = sorted(evidence_nodes(directory), key=lambda node: (node not in first, by_number(node)))
    read = readable_evidence(directory, nodes[:_READ])
    kept = EvidenceKept(
        attempt=attempt,
        generation=generation,
        path=str(directory),
        order=order,
        nodes=tuple(nodes[:_READ]),
        missing=tuple(sorted(set(expected) - set(nodes), key=by_number))[:_READ],
        digest=digest(read),
    )
    return kept, read
