"""Detects a stopped process of a custom script, which needs no progress signal."""

import math

from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.messages import Message, join
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.suspects import (
    MOST_SUSPECTS,
    PROCESS_STATES,
    describe,
    phase_and_step,
    position_facts,
    rank_numbers,
)
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.progress_sources import has_signal, is_frozen, is_stopped
from ciuic.supervisor.core.model.verdict import Verdict


def judge_stopped(inputs: JudgeInput) -> Verdict | None:
    """A stopped process of a custom script is a hang in any phase, with or without a progress signal."""
    if can(inputs.observation, inputs.config, Capability.FULL_PROGRESS) or inputs.ending:
        return None
    if not any(map(is_stopped, inputs.observation.distinct_workers)):
        return None
    live = inputs.live_workers
    stopped = [pair for pair in live if is_stopped(pair[1]) and inputs.is_fresh(pair[0])]
    idle_s = min((worker.idle_s for _, worker in live if has_signal(worker)), default=math.inf)
    floor = inputs.config.monitor.hang_floor_s
    frozen = [pair for pair in stopped if idle_s > floor or is_frozen(pair[1], idle_s)]
    ranks = [pair for pair in frozen if not pair[1].stand_in]
    needed = [pair for pair in ranks if not pair[1].stopped_process]
    suspects = needed or ranks or frozen
    if not suspects:
        return None
    suspects.sort(key=lambda pair: (-_stopped_s(inputs, pair[1]), pair[1].rank))
    seen, worker = suspects[0]
    seconds = _stopped_s(inputs, worker)
    who = describe(suspects, everywhere=False, live=len(live))
    if worker.stopped_process:
        who = Message("signals.process_of", process=worker.stopped_process, who=who)
    details = [*phase_and_step(worker), Message("detect.timeout", seconds=floor)]
    reason = Message(
        "signals.stopped",
        who=who,
        how=Message(PROCESS_STATES[worker.os_state]),
        seconds=seconds,
        details=join(details, "comma"),
    )
    hung = seconds > floor and (bool(needed) or idle_s > floor)
    return Verdict(
        kind=VerdictKind.HUNG if hung else VerdictKind.STOPPED,
        reason=reason,
        cause=Cause.HANG if hung else Cause.NONE,
        suspects=rank_numbers(suspects[:MOST_SUSPECTS]),
        nodes=tuple(dict.fromkeys(item.node for item, _ in suspects[:MOST_SUSPECTS])),
        step=worker.step or max(0, inputs.observation.step),
        detected_s=seconds + seen.silent_s,
        limits={
            **position_facts(inputs, worker),
            "idle_s": seconds,
            "os_state": worker.os_state,
            "everywhere": False,
            "limit_s": floor,
        },
    )


def _stopped_s(inputs: JudgeInput, worker: WorkerHeartbeat) -> float:
    """Older heartbeats and stored observations lack `stopped_s`."""
    return min(worker.idle_s, inputs.observation.watched_s) if worker.stopped_s is None else worker.stopped_s
