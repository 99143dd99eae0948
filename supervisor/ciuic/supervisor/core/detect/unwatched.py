"""Finds members of a running generation whose progress nobody sees. That is reported, and never a failure."""

from dataclasses import replace

from ciuic.messages import Message, join
from ciuic.states import AgentPhase, VerdictKind
from ciuic.supervisor.core.model.context import JudgeInput, some
from ciuic.supervisor.core.model.progress_sources import has_signal, is_unwatched, steps_are_timed
from ciuic.supervisor.core.model.verdict import Verdict

KEY = "unwatched"
_START_S = 20.0  # for an agent to read that its generation has started
_NOT_STARTED = frozenset({AgentPhase.STARTING, AgentPhase.READY})


def with_unwatched(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """A verdict without a finding, with what it cannot speak for."""
    if verdict.kind not in {VerdictKind.HEALTHY, VerdictKind.STARTING} or inputs.ending or inputs.pausing:
        return verdict
    if not (text := join([_nodes(inputs), _ranks(inputs)])):
        return verdict
    return replace(verdict, reason=join([verdict.reason, text]), limits={**verdict.limits, KEY: text})


def _nodes(inputs: JudgeInput) -> str:
    generation = inputs.generation
    if generation is None or generation.went_at is None:
        return ""
    if min(inputs.now - generation.went_at, inputs.observation.watched_s) <= _START_S:
        return ""
    late = tuple(
        seen.node
        for seen in inputs.member_nodes
        if seen.beat is not None
        and (seen.beat.phase in _NOT_STARTED or seen.beat.generation < generation.number)
        and inputs.is_fresh(seen)
    )
    if not late or not inputs.live_workers:
        return ""
    return Message("detect.unwatched_nodes", nodes=some(late), count=len(late))


def _ranks(inputs: JudgeInput) -> str:
    if not any(map(is_unwatched, inputs.observation.distinct_workers)):
        return ""
    silent = [(seen, worker) for seen, worker in inputs.live_workers if is_unwatched(worker)]
    if not silent or not steps_are_timed(worker for _, worker in inputs.live_workers):
        return ""
    watched = {worker.rank for _, worker in inputs.live_workers if has_signal(worker) and not worker.stand_in}
    silent = [pair for pair in silent if pair[1].rank not in watched]  # else a helper beside the training
    if not silent:
        return ""
    return Message(
        "detect.unwatched_ranks",
        ranks=some(tuple(str(worker.rank) for _, worker in silent)),
        nodes=some(tuple(dict.fromkeys(seen.node for seen, _ in silent))),
        count=len(silent),
    )
