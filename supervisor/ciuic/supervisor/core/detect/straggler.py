"""Detects slow steps and the rank that the others wait for."""

from collections.abc import Mapping

from ciuic.formats.journal.history import Notice
from ciuic.formats.protocol.speed import GROUPS
from ciuic.messages import Message, join
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.messages.speed import advice, evidence
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.metrics_window import Pace
from ciuic.supervisor.core.model.speed import Limit, Speed, speed_of
from ciuic.supervisor.core.model.verdict import Verdict

_SPREADS = 6.0  # robust standard deviations by which slow steps stand out of the usual scatter
_EXPLAINS = 0.15  # a rank to blame loses at least this share of what a step lost


def judge_slow(inputs: JudgeInput) -> Verdict | None:
    """SLOW while the pace is below usual, TOO_SLOW when the policy gives the node up; None when it is not slow."""
    observation, monitor = inputs.observation, inputs.config.monitor
    curve = observation.curve
    at = (observation.attempt, observation.generation)
    if monitor.on_slow == "ignore" or curve is None or curve.pace is None:
        return None
    if (curve.attempt, curve.generation) != at:
        return None
    pace = curve.pace
    notice = open_notice(inputs.history.notices)
    usual_s, limit_s = pace.usual_s, slow_limit(pace, monitor.slow_factor)
    if notice is not None:  # the usual pace from before it, and half the way back is not yet fast
        usual_s = _figure(notice.seen.limits, "usual_s", usual_s)
        limit_s = fast_again(notice, pace, monitor.slow_factor)
    if pace.recent_s <= limit_s:
        return None
    return _slow(inputs, pace, usual_s, limit_s, notice)


def slow_limit(pace: Pace, factor: float) -> float:
    """Seconds a step from which the run is slow."""
    return max(factor * pace.usual_s, pace.usual_s + _SPREADS * pace.spread_s)


def fast_again(notice: Notice, pace: Pace, factor: float) -> float:
    """Seconds a step below which a slow run is fast again: half the way to the usual of before."""
    usual_s = _figure(notice.seen.limits, "usual_s", pace.usual_s)
    limit_s = _figure(notice.seen.limits, "limit_s", factor * usual_s)
    return (usual_s + limit_s) / 2


def same_plan(notice: Notice, pace: Pace) -> bool:
    """Whether steps are still of the size that was called slow."""
    tokens = _figure(notice.seen.limits, "tokens", pace.tokens)
    return not abs(pace.tokens / tokens - 1) > 0.2


def open_notice(notices: Mapping[str, Notice]) -> Notice | None:
    """The notice of slowness that lasts."""
    found = notices.get(Cause.SLOW)
    return found if found is not None and found.over is None else None


def _figure(limits: Mapping[str, object], key: str, otherwise: float) -> float:
    value = limits.get(key)
    return float(value) if isinstance(value, int | float) else otherwise


def _blame(speed: Speed | None, lost_s: float) -> tuple[str, Limit | None]:
    """Who and what has become slow, in words; and the ranks, if their nodes may be at fault."""
    if speed is None:
        return Message("speed.not_compared"), None
    found = speed.straggler
    if found is not None and found.cost_s >= _EXPLAINS * lost_s and found.slow[0].grown != "wait":
        words = join([evidence(speed, found), advice(speed, found)], "space")
        return words, found if found.cause in GROUPS else None
    grown = max(speed.ranks, key=lambda item: item.work_s).grown  # on the rank that waits least
    return Message(f"speed.grown_{grown}") if grown else evidence(speed, speed.limit), None


def _slow(inputs: JudgeInput, pace: Pace, usual_s: float, limit_s: float, notice: Notice | None) -> Verdict:
    who, found = _blame(speed_of(inputs.observation), pace.recent_s - usual_s)
    ranks = tuple(item.rank for item in found.slow) if found else ()
    nodes = tuple(dict.fromkeys(item.node for item in found.slow)) if found else ()
    figures = {"recent_s": pace.recent_s, "usual_s": usual_s, "limit_s": limit_s}
    facts = (
        Message("detect.slow", since=pace.since, **figures)
        if pace.since >= 0
        else Message("detect.slower", **figures)
    )
    give_up = _gives_way(inputs, nodes, notice)
    return Verdict(
        kind=VerdictKind.TOO_SLOW if give_up else VerdictKind.SLOW,
        reason=join([join([facts, Message("detect.replaced") if give_up else ""]), who], "sentences"),
        cause=Cause.SLOW,
        suspects=ranks,
        nodes=nodes,
        step=inputs.observation.step,
        limits={
            **figures,
            "tokens": pace.tokens,
            "since": pace.since,
            "phase": found.phase if found else "",
        },
    )


def _gives_way(inputs: JudgeInput, nodes: tuple[str, ...], notice: Notice | None) -> bool:
    """Whether the policy replaces this node now: slow for long, a spare is there, and little is lost by it."""
    monitor, observation = inputs.config.monitor, inputs.observation
    if monitor.on_slow != "replace" or notice is None or len(nodes) != 1 or inputs.pausing or inputs.ending:
        return False
    if observation.curve is not None and observation.curve.sampled:
        return False
    if inputs.now - notice.at < monitor.slow_replace_s or tuple(notice.seen.nodes[:1]) != nodes:
        return False
    spares = [seen for seen in inputs.beating if seen.node not in inputs.member_set]
    if inputs.config.job.min_nodes:  # the agent of a node that was given up may live on
        spares = [seen for seen in spares if seen.node not in inputs.lost_before]
    saved = observation.checkpoint
    since = observation.step - saved.step if saved is not None else observation.step
    return bool(spares) and since <= max(2, inputs.config.checkpoint.interval_steps // 10)
