"""Which snapshots the agents hold, and when a restart must not use them."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from contract.journaling.events import Judged
from contract.journaling.history import GenerationHistory, History
from contract.layout import by_number
from contract.messages import Message, code_of
from contract.snapshots.records import Tier
from contract.snapshots.report import Mode
from contract.states import Cause, VerdictKind
from supervisor.core.model._replay import Answer, answer_of, is_confirmed
from supervisor.core.model.observation import Observation
from supervisor.core.model.reduced import shape_failed
from supervisor.core.model.signals import STOPPED

# GPU hardware faults are fail-stop: the copy to the host fails with them, and no later snapshot completes. The
# exception is the error of which the driver says that the corrupt data has spread.
_UNCONTAINED = re.compile(r"(?i)\buncontained\b|\bXid 95\b")
# They have no signature because the machine may cause them, but so may the state.
_MAY_BE_THE_STATE = frozenset({Cause.HANG, Cause.COMM_TIMEOUT, Cause.GPU_ERROR, Cause.HOST_OOM})
_RESTARTING = "snapshot_server.exited"
_NO_MEMORY = frozenset(
    {"snapshot_server.no_room", "snapshot_server.pressure", "snapshot_server.allocation_failed"}
)


@dataclass(frozen=True, kw_only=True)
class Degraded:
    """Nodes whose snapshots are off, or not replicated, with the most serious of their reasons."""

    mode: Mode
    nodes: tuple[str, ...]
    reason: str

    @property
    def lacks_memory(self) -> bool:
        return _memory_needed(self.reason) is not None

    @property
    def _is_inherent(self) -> bool:
        """The program cannot have snapshots, which is no fault."""
        return code_of(self.reason).startswith("snapshot_program.")

    @property
    def restarting(self) -> bool:
        """The server has ended, and its agent replaces it within seconds."""
        return code_of(self.reason) == _RESTARTING


def distrust(history: History, before: tuple[int, int] | None = None) -> str:
    """Why the generation `before`, by default the next one, must resume from disk; "" if it may use snapshots.

    It holds until a generation has recorded its resume point. From then on the lineage excludes those snapshots.
    """
    for at, generation in newest_first(history):
        if before is not None and at >= before:
            continue
        if reason := _corrupt(history, generation) or failed_from_snapshot(history, generation):
            return reason
        if generation.resume_step is not None:
            break
    return ""


def failed_from_snapshot(history: History, generation: GenerationHistory | None) -> str:
    """Why the snapshot that this generation resumed from may have caused its failure; "" if nothing suggests it."""
    if generation is None or generation.tier not in {Tier.MEMORY, Tier.PEER}:
        return ""
    failure, resumed = generation.failure, generation.resume_step or 0
    if failure is None or not _is_own(failure) or shape_failed(history, failure):
        return ""
    if generation.failed_warm_start or failure.entry == "ciuic-refused-checkpoint":  # nothing older is left
        return ""
    earlier = (item for at, item in newest_first(history) if at < (failure.attempt, failure.generation))
    if any(item.failure and _is_same(item.failure, failure) for item in earlier):
        return Message("recovery.repeated", step=max(failure.step, resumed))
    return Message("recovery.no_step", step=resumed) if failure.step <= resumed else ""


def unsaved_step(history: History, observation: Observation) -> int | None:
    """The step of the newest trusted snapshot of which a live agent holds a part, if no checkpoint is as new."""
    saved = found.step - found.weights_only if (found := observation.checkpoint) else 0
    steps = [observation.snapshots[node].step for node in holders(history, observation)]
    return max(steps) if steps and max(steps) > saved and not distrust(history) else None


def restart_step(history: History, observation: Observation, *, replicated: bool = True) -> int | None:
    """The step of the snapshot that a restart now would probably resume from; None if it would resume from disk."""
    step = unsaved_step(history, observation)
    if step is None:
        return None
    live, reports = holders(history, observation), observation.snapshots
    parts = {node: report.mode for node, report in reports.items() if report.step >= 0}
    lost = [mode for node, mode in parts.items() if node not in live and node in observation.members]
    off = any(reports[node].mode is Mode.OFF for node in observation.members if node in reports)
    return None if off or (lost and (not replicated or Mode.LOCAL in lost)) else step


def holders(history: History, observation: Observation) -> frozenset[str]:
    """Nodes with a snapshot server whose agent is not known to have left or to be lost."""
    attempt = history.attempt(observation.attempt)
    if not observation.snapshots or observation.job.state.ended or attempt is None or attempt.ended:
        return frozenset()
    failures = (item.failure for item in attempt.generations if item.failure)
    lost = {node for item in failures if item.cause == Cause.NODE_FAILURE for node in item.nodes}
    newest = attempt.newest
    if newest is not None and newest.failure is None:  # a node may have come back
        lost -= set(newest.members)
    live = {
        seen.node for seen, beat in observation.agents if seen.alive is not False and beat.done_code is None
    }
    return frozenset(live.intersection(observation.snapshots) - lost)


def degraded(history: History, observation: Observation, *, ended: bool = False) -> tuple[Degraded, ...]:
    """The live members that keep no snapshots or do not replicate them. `ended`: also those that have left."""
    groups: dict[Mode, list[str]] = defaultdict(list)
    reporting = frozenset(observation.snapshots) if ended else holders(history, observation)
    for node in reporting.intersection(observation.members):
        groups[observation.snapshots[node].mode].append(node)
    found = ((mode, tuple(sorted(groups[mode], key=by_number))) for mode in (Mode.OFF, Mode.LOCAL))
    return tuple(
        Degraded(
            mode=mode,
            nodes=nodes,
            reason=max((observation.snapshots[node].reason for node in nodes), key=_seriousness),
        )
        for mode, nodes in found
        if nodes
    )


def _seriousness(reason: str) -> tuple[bool, float]:
    """All nodes have the same settings, so only the largest need is enough for all."""
    needed = _memory_needed(reason)
    return code_of(reason) != _RESTARTING, -1.0 if needed is None else needed


def _memory_needed(reason: object) -> float | None:
    """The GB that a lack of memory on this node or its peer asks for, 0 if unknown; None for other reasons."""
    if not isinstance(reason, Message):
        return None
    if reason.code in _NO_MEMORY:
        return float(reason.args.get("needed", 0))
    return _memory_needed(reason.args.get("reason"))


def newest_first(history: History) -> Iterator[tuple[tuple[int, int], GenerationHistory]]:
    """All generations, each with its (attempt, generation)."""
    for attempt in reversed(history.attempts):
        for generation in reversed(attempt.generations):
            yield (attempt.number, generation.number), generation


def _corrupt(history: History, generation: GenerationHistory) -> str:
    """Why the state may have gone bad some steps before this generation failed."""
    failure, at = generation.failure, generation.failed_at
    if failure is None or at is None or is_confirmed(failure):
        return ""
    if "rejected" in failure.limits:
        return failure.reason
    if answer_of(failure) == Answer.MISMATCH:
        return Message("integrity.not_verified")
    diverging = any(
        notice.seen.verdict == VerdictKind.DIVERGING
        and notice.at <= at
        and (notice.over_at is None or at < notice.over_at)
        for notice in history.notices.values()
    )
    if diverging or failure.verdict == VerdictKind.DIVERGED or failure.cause == Cause.NAN:
        return Message("recovery.after_divergence")
    if failure.cause == Cause.GPU_HARDWARE and any(
        map(_UNCONTAINED.search, (failure.reason, *failure.lines))
    ):
        return Message("recovery.after_uncontained")
    return ""


def _cannot_write(failure: Judged) -> bool:
    return failure.cause == Cause.DISK_FULL or failure.entry == "checkpoint-write-failed"


def _is_own(failure: Judged) -> bool:
    """False for what comes from outside: a signal, a lost node, the network, a full disk."""
    if _cannot_write(failure) or failure.limits.get("os_state") in STOPPED:
        return False
    return bool(failure.signature) or failure.cause in _MAY_BE_THE_STATE


def _is_same(earlier: Judged, failure: Judged) -> bool:
    """A hang may show in another phase or rank each time."""
    alike = earlier.signature == failure.signature or failure.cause == Cause.HANG
    return alike and (earlier.cause, earlier.step) == (failure.cause, failure.step) and _is_own(earlier)
