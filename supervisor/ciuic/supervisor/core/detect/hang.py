"""Detects stalls and hangs: the slowest rank has made no progress within the limit of its phase (design rule 8)."""

from dataclasses import dataclass, replace

from ciuic.formats.journal.own_error import LOADER_HANG
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message, join
from ciuic.states import Cause, Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.stall import (
    MARGIN,
    Deadline,
    deadline,
    loader_hang_at,
    stall_evidence,
    usual_without_stalls,
    with_learned_stalls,
)
from ciuic.supervisor.core.detect.stopped import judge_stopped
from ciuic.supervisor.core.detect.suspects import (
    MOST_SUSPECTS,
    PROCESS_STATES,
    Placed,
    describe,
    phase_and_step,
    position_facts,
    rank_numbers,
)
from ciuic.supervisor.core.detect.timeouts import (
    Limit,
    is_busy,
    knows_phase,
    limit_for,
    longer_if_busy,
    patient_limit,
    shortest_limit_s,
    standstill,
    usual_of,
)
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import (
    JudgeInput,
    is_training,
    output_idle_s,
    position,
)
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.progress_sources import has_signal, is_stopped, knows_step, witnesses
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import Verdict

_STOPPED = frozenset({"T", "t"})
_LONGER = 4.0  # a program that works may take so much longer than it ever has


@dataclass(frozen=True, kw_only=True)
class Standstill:
    """The run's time without progress, however short.

    `worker` is the rank whose idle time counts. `still_s` leaves out the time in which a save moved data.
    `timeout` makes it a hang if there is no grace period. `stall` makes it a stall, which is learned under the
    phase `learned_as`; None where none is reported. `inferred`: the timeout is patient, and needs no grace period.
    `learned`: the limit from which the grace period runs all the same, since the hook sees whether the program works.
    `waiting`: all ranks wait for each other.
    """

    suspects: list[Placed]
    worker: WorkerHeartbeat
    everywhere: bool
    idle_s: float
    still_s: float
    timeout: Limit
    stall: Limit | None
    learned_as: Phase
    inferred: bool = False
    learned: Limit | None = None
    waiting: bool = False


def judge_hang(inputs: JudgeInput) -> Verdict | None:
    """STALLED at the learned limit; HUNG on proof, or when the stall outlasts its deadline."""
    found = None if _all_moving(inputs) or _profiling(inputs) else standstill_of(inputs)
    if found is None:
        return None
    found = _after_loader_hang(inputs, found)
    first = found.stall or found.timeout
    stall = inputs.history.open_stall  # only progress ends it: our own dump moves bytes
    lasts = found.stall is not None and stall is not None and found.idle_s >= stall.seen.limits["stalled_s"]
    if found.still_s <= first.seconds and found.idle_s <= found.timeout.ceiling_s and not lasts:
        return None
    if any(_may_explain(seen, found.worker, inputs.config.monitor.beat_s) for seen in _present(inputs)):
        return None  # the rules for nodes decide as soon as its silence is long enough, or its beat is back
    if found.stall is not None:
        return _judge_stall(inputs, found, found.stall)
    # Eyes that were shut judge nothing: the standstill must lie within what we have watched.
    return _hung(inputs, found, first) if inputs.observation.watched_s > first.seconds else None


def advanced_s(inputs: JudgeInput) -> float | None:
    """Seconds since the last progress of a run that advances. None if it starts, stalls or shows no progress."""
    failed = inputs.generation is None or inputs.generation.failure is not None
    if failed or inputs.history.open_stall or not is_training(inputs.observation, inputs.history):
        return None
    if (found := standstill_of(inputs)) is None:
        return None
    limit_s = found.stall.seconds if found.stall else inputs.config.monitor.hang_floor_s
    return found.idle_s if found.idle_s <= limit_s else None


def _after_loader_hang(inputs: JudgeInput, found: Standstill) -> Standstill:
    """A restart begins at the step of that hang, where the long limit of a first step would apply."""
    before, monitor = loader_hang_at(inputs.history, found.worker.step), inputs.config.monitor
    if before is None or not (found.worker.phase.in_step or found.worker.phase is Phase.UNKNOWN):
        return found
    seconds = max(monitor.hang_floor_s, before.limits["limit_s"] - monitor.grace_s)
    limit = replace(found.timeout, seconds=min(seconds, found.timeout.seconds))
    return replace(found, stall=limit, learned=limit if found.inferred else None)


def _all_moving(inputs: JudgeInput) -> bool:
    """Whether no limit can have passed. This spares a large healthy run the search for the rank that is behind."""
    idle_s = max((worker.idle_s for worker in inputs.observation.distinct_workers), default=0.0)
    return inputs.history.open_stall is None and idle_s <= shortest_limit_s(inputs.config.monitor)


def _profiling(inputs: JudgeInput) -> bool:
    """Whether a script's rank starts or exports a profile. The others wait for it in any phase."""
    limit_s = inputs.config.monitor.save_s
    pauses = any(item.phase is Phase.PROFILE and item.idle_s <= limit_s for _, item in inputs.live_workers)
    return pauses and not can(inputs.observation, inputs.config, Capability.FULL_PROGRESS)


def _judge_stall(inputs: JudgeInput, found: Standstill, limit: Limit) -> Verdict | None:
    """Reporting a stall ends nothing, so unlike a hang it needs only one observation."""
    watched_s = inputs.observation.watched_s
    patient = found.inferred and found.learned is None
    if found.learned is not None:
        end = deadline(
            inputs, replace(found.worker, idle_s=found.idle_s), found.learned, _other_signs(inputs, found)
        )
    else:
        end = Deadline(limit=found.timeout) if patient else deadline(inputs, found.worker, limit)
    still_s = found.still_s if found.learned is None else found.idle_s
    overdue = still_s > end.limit.seconds or found.idle_s > end.limit.ceiling_s
    if overdue and watched_s > (end.limit if patient else limit).seconds:
        return _hung(inputs, found, end.limit)
    evidence = stall_evidence(inputs.history)
    if evidence and evidence.mismatch and watched_s > limit.seconds:
        return _mismatched(inputs, found, limit, evidence.mismatch)
    stopped = judge_stopped(inputs)
    if stopped and stopped.failed and not (stopped.limits["os_state"] == "t" and _dumping(inputs)):
        return stopped
    if inputs.history.open_stall is None and any(is_stopped(item) for _, item in inputs.live_workers):
        return None  # the stop will end or become proof within seconds, and a dump would delay the restart
    return _stalled(inputs, found, limit, end)


def standstill_of(inputs: JudgeInput) -> Standstill | None:
    """Only the rank furthest behind can hang a run: all others wait for it. None if progress cannot be measured."""
    # A node whose beat is late may hide the rank that is behind.
    if any(not inputs.is_fresh(seen) for seen in _present(inputs)):
        return None
    watched = {id(worker) for worker in witnesses(worker for _, worker in inputs.live_workers)}
    live = tuple(
        (seen, _unless_brief(inputs, item)) for seen, item in inputs.live_workers if id(item) in watched
    )
    if not live:
        return None
    reporting = tuple(pair for pair in live if pair[1].source in {Source.PROGRAM, Source.PROCESS})
    if inputs.measurable and any(worker.source is Source.PROGRAM for _, worker in reporting):
        return _reported(inputs, reporting)
    measured = any(has_signal(worker) for _, worker in live) and not any(is_stopped(item) for _, item in live)
    return _inferred(inputs, live) if measured else None


def _unless_brief(inputs: JudgeInput, worker: WorkerHeartbeat) -> WorkerHeartbeat:
    """The worker without a stop that proves nothing yet: debuggers and stack dumps stop a process for a moment."""
    if worker.os_state not in _STOPPED or not inputs.config.monitor.grace_s:
        return worker
    monitor = inputs.config.monitor
    if worker.os_state == "t" and _dumping(inputs):
        lasts = False
    elif worker.stopped_s is None:  # not in older heartbeats, nor in the observations stored from them
        lasts = worker.os_state == "T"
    else:
        lasts = worker.stopped_s + min(monitor.beat_s, monitor.hang_floor_s / 2) >= monitor.hang_floor_s
    return worker if lasts else replace(worker, os_state="S")


def _dumping(inputs: JudgeInput) -> bool:
    """Whether the tracer of a process may be our own py-spy."""
    return inputs.history.open_stall is not None and stall_evidence(inputs.history) is None


def _inferred(inputs: JudgeInput, live: tuple[Placed, ...]) -> Standstill:
    """Inferred signals do not show who waits for whom: the run hangs when no worker has moved within the longest limit."""
    workers = [worker for _, worker in live]
    limits = (
        patient_limit(item, inputs.config.monitor, first_step_done=inputs.first_step_done(item))
        for item in workers
    )
    limit = max(limits, key=lambda item: item.seconds)
    phases_known = all(map(knows_phase, workers))
    if not phases_known:
        limit = longer_if_busy(limit, workers)
    idle_s, training = (
        min(item.idle_s for item in workers),
        training_of(inputs.observation) or TrainingStatus(),
    )
    logs = not (phases_known or training.in_collective)
    signs = [item.quiet_s for item in workers] + [output_idle_s(inputs.observation) if logs else None]
    behind = _behind(live) if phases_known else list(live)
    if training.waiting:
        awaited = frozenset(training.awaited)
        behind = [pair for pair in behind if pair[1].rank in awaited] or behind
    suspects = _suspects(
        behind, all_are=len(behind) == len(live), waits_spin=inputs.config.job.gpus_per_node > 0
    )
    stall, phase = _inferred_stall(inputs, workers, limit)
    learned = _learned(inputs, workers, training, limit, stall, phase)
    if learned is not None:
        stall, limit = learned, replace(limit, ceiling_s=learned.ceiling_s)
    elif stall is not None and stall.seconds >= limit.seconds:
        stall = None
    waiting = training.in_collective and training.waiting >= len(workers)
    if waiting and (early := _early(inputs, stall or limit)).seconds < limit.seconds:
        stall = early
    return Standstill(
        suspects=suspects[:MOST_SUSPECTS],
        worker=min((item for _, item in suspects), key=lambda item: item.idle_s),
        everywhere=len(live) > 1 and len(suspects) == len(live),
        idle_s=idle_s,
        # What moves data while all ranks wait is another thread, such as Ray's.
        still_s=idle_s if waiting else min(seconds for seconds in (idle_s, *signs) if seconds is not None),
        timeout=limit,
        stall=stall,
        learned_as=phase,
        inferred=True,
        learned=learned,
        waiting=waiting,
    )


def _learned(
    inputs: JudgeInput,
    workers: list[WorkerHeartbeat],
    training: TrainingStatus,
    timeout: Limit,
    stall: Limit | None,
    phase: Phase,
) -> Limit | None:
    """The stall limit of a program in which the hook sees optimizer steps, unless the user has set its timeout."""
    monitor, usual = inputs.config.monitor, usual_without_stalls(inputs)
    unset = all(
        map(
            monitor.is_default,
            ("step_s", "save_s", "evaluate_s") if phase is Phase.UNKNOWN else [timeout.setting],
        )
    )
    # A restart that loses the whole training needs more than silence.
    loses_all = (
        inputs.history.resume_method == "none" and not training.waiting and monitor.hang_grace_s != "auto"
    )
    if (
        stall is None
        or not training.stepping
        or not unset
        or loses_all
        or not all(map(inputs.first_step_done, workers))
    ):
        return None
    longest = max((*inputs.observation.usual.values(), *inputs.history.longest_stalls.values(), 0.0))
    ceiling_s = max(timeout.ceiling_s, _LONGER * longest)
    if phase is Phase.UNKNOWN and usual:
        known = max(usual_of(Phase.FORWARD, usual) or 0.0, usual.get(phase.word, 0.0))
        first = replace(
            timeout, seconds=max(monitor.hang_floor_s, monitor.hang_factor * known), usual_s=known, busy=False
        )
        stall = with_learned_stalls(inputs, replace(first, ceiling_s=ceiling_s), phase)
    elif stall.usual_s is None:
        return None
    seconds = min(
        ceiling_s, max(stall.seconds, MARGIN * (usual_of(phase, inputs.history.longest_stalls) or 0.0))
    )
    return replace(stall, seconds=seconds, ceiling_s=ceiling_s, ceiling_setting=timeout.ceiling_setting)


def _early(inputs: JudgeInput, limit: Limit) -> Limit:
    """Ranks that all wait are examined at once, since a deadlock can be proved. Each false alarm doubles the time."""
    harmless = sum(bool(item.over and item.seen.limits.get("waiting")) for item in inputs.history.stalls)
    return replace(
        limit, seconds=min(limit.seconds, inputs.config.monitor.hang_floor_s * 2 ** min(harmless, 16))
    )


def _other_signs(inputs: JudgeInput, found: Standstill) -> float | None:
    """Seconds since another process of the job has computed, or since output if that is the only sign of a phase."""
    training = training_of(inputs.observation) or TrainingStatus()
    logs = found.learned_as is Phase.UNKNOWN and not training.in_collective
    signs = (training.others_idle_s, output_idle_s(inputs.observation) if logs else None)
    return min((seconds for seconds in signs if seconds is not None), default=None)


def _inferred_stall(
    inputs: JudgeInput, workers: list[WorkerHeartbeat], timeout: Limit
) -> tuple[Limit | None, Phase]:
    """The most patient of the phases' learned limits. Without phases it starts at the grace period."""
    monitor = inputs.config.monitor
    if not monitor.grace_s or any(worker.phase is Phase.EXIT for worker in workers):
        return None, Phase.UNKNOWN
    if not all(map(knows_phase, workers)):
        first = replace(timeout, seconds=monitor.grace_s, busy=False)
        trains = is_training(inputs.observation, inputs.history)
        return with_learned_stalls(inputs, first, Phase.UNKNOWN) if trains else None, Phase.UNKNOWN
    usual = usual_without_stalls(inputs)
    limits = (
        (with_learned_stalls(inputs, limit_for(phase, monitor, usual, first_step_done=done), phase), phase)
        for phase, done in sorted({(item.phase, inputs.first_step_done(item)) for item in workers})
    )
    return max(limits, key=lambda item: item[0].seconds)


def _reported(inputs: JudgeInput, live: tuple[Placed, ...]) -> Standstill:
    behind = _behind(live)
    suspects = _suspects(
        behind, all_are=len(behind) == len(live), waits_spin=inputs.config.job.gpus_per_node > 0
    )
    # Of those at the same place, the last to come there is the run's newest progress: the others wait for it.
    worker = min((item for _, item in behind), key=lambda item: item.idle_s)
    stopped = worker.os_state in _STOPPED
    limit = limit_for(
        worker.phase,
        inputs.config.monitor,
        usual_without_stalls(inputs),
        first_step_done=inputs.first_step_done(worker),
        stopped=stopped,
    )
    suspected = inputs.config.monitor.grace_s and not stopped
    return Standstill(
        suspects=suspects[:MOST_SUSPECTS],
        worker=worker,
        everywhere=len(live) > 1 and len(suspects) == len(live),
        idle_s=worker.idle_s,
        still_s=min(standstill(item) for _, item in suspects),
        timeout=longer_if_busy(limit, (item for _, item in suspects)),
        stall=with_learned_stalls(inputs, limit, worker.phase) if suspected else None,
        learned_as=worker.phase,
    )


def _present(inputs: JudgeInput) -> list[NodeSeen]:
    return [seen for seen in inputs.member_nodes if not seen.left]


def _may_explain(seen: NodeSeen, worker: WorkerHeartbeat, beat_s: float) -> bool:
    """Whether a node fell silent while the worker stood still: what stopped the node may have stopped the rank."""
    return seen.silent_s > max(2 * beat_s, worker.idle_s / 2)


def _behind(live: tuple[Placed, ...]) -> list[Placed]:
    """Those that the others wait for: whom the kernel shows as stopped, whatever its page says, else who is least far."""
    stopped = [pair for pair in live if pair[1].os_state in _STOPPED]
    least = min(position(worker) for _, worker in live)
    return stopped or [pair for pair in live if position(pair[1]) == least]


def _suspects(behind: list[Placed], *, all_are: bool, waits_spin: bool) -> list[Placed]:
    """Of those at the same place, the ones that do what the others do not: compute while they wait, or the reverse.

    Where that tells nothing they are all suspects, the longest standstill first.
    """
    measured = all(worker.busy is not None for _, worker in behind)
    busy = [pair for pair in behind if is_busy(pair[1])]
    calm = [pair for pair in behind if not is_busy(pair[1])]
    if all_are and measured and busy and calm:
        # A wait in Gloo sleeps; in NCCL it spins, so that who sleeps there does not wait for the others.
        odd, even = (calm, busy) if waits_spin else (busy, calm)
        behind = even if len(even) < len(odd) else odd
    return sorted(behind, key=lambda pair: (-pair[1].idle_s, pair[1].rank))


def _hung(inputs: JudgeInput, found: Standstill, limit: Limit) -> Verdict:
    if is_stopped(found.suspects[0][1]):  # no setting would help
        return _verdict(inputs, found, limit)
    setting = f"monitor.{limit.setting}"
    verdict = _verdict(inputs, found, limit, Message("stall.setting", setting=setting))
    evidence = stall_evidence(inputs.history)
    if evidence and evidence.loading and knows_step(found.worker) and verdict.step > 0:
        verdict = replace(verdict, signature=LOADER_HANG)
    return replace(verdict, limits={**verdict.limits, "setting": setting})


def _mismatched(inputs: JudgeInput, found: Standstill, limit: Limit, calls: str) -> Verdict:
    verdict = _verdict(inputs, found, limit)
    reason = Message("stall.mismatch", stall=verdict.reason, calls=calls)
    signature = verdict.signature or "hang|mismatch"  # the program's fault in any phase
    limits = {**verdict.limits, "mismatch": True, "calls": str(calls)}
    return replace(verdict, reason=reason, signature=signature, limits=limits)


def _stalled(inputs: JudgeInput, found: Standstill, limit: Limit, end: Deadline) -> Verdict:
    verdict = _verdict(inputs, found, limit, Message("stall.working") if end.working else "")
    setting = f"monitor.{end.limit.setting}"
    return replace(
        verdict,
        kind=VerdictKind.STALLED,
        reason=Message("stall.restart_at", stall=verdict.reason, seconds=end.limit.seconds, setting=setting),
        signature="",
        limits={
            **verdict.limits,
            "stalled_s": found.idle_s,
            "hang_s": end.limit.seconds,
            "setting": setting,
            "working": end.working,
            "starting": not inputs.first_step_done(found.worker),
            "learned_as": found.learned_as.word,
            "usual": dict(inputs.observation.usual),
            **({"waiting": True} if found.waiting else {}),
        },
    )


def _reason(inputs: JudgeInput, found: Standstill, limit: Limit, remark: str) -> str:
    suspects, worker = found.suspects, found.worker
    state = suspects[0][1].os_state
    details = [
        Message("detect.timeout", seconds=limit.seconds),
        Message("detect.usual", seconds=limit.usual_s) if limit.usual_s is not None else "",
        Message(PROCESS_STATES[state]) if state in PROCESS_STATES else "",
        Message("detect.process_busy") if limit.busy else "",
        remark,
    ]
    live = sum(not item.stand_in for _, item in inputs.live_workers)
    who = describe(suspects, everywhere=found.everywhere and bool(rank_numbers(suspects)), live=live)
    if worker.phase is Phase.UNKNOWN or not knows_step(worker):
        details = [*phase_and_step(worker), *details]
        return Message("signals.hung", who=who, idle_s=worker.idle_s, details=join(details, "comma"))
    return Message(
        "detect.hung",
        who=who,
        phase=label("phase", worker.phase.word),
        step=worker.step,
        idle_s=worker.idle_s,
        details=join(details, "comma"),
    )


def _verdict(inputs: JudgeInput, found: Standstill, limit: Limit, remark: str = "") -> Verdict:
    suspects, worker, everywhere = found.suspects, found.worker, found.everywhere
    ranks, state = rank_numbers(suspects), suspects[0][1].os_state
    # A stall at start-up or in a save is the node's or the storage's often enough, and a stop comes from outside.
    own = (
        worker.phase.in_step
        and knows_step(worker)
        and inputs.first_step_done(worker)
        and state not in _STOPPED
    )
    place = "everywhere" if everywhere or not ranks else f"rank {ranks[0]}"
    return Verdict(
        kind=VerdictKind.HUNG,
        reason=_reason(inputs, found, limit, remark),
        cause=Cause.HANG,
        suspects=ranks,
        nodes=() if everywhere else tuple(dict.fromkeys(node.node for node, _ in suspects)),
        step=worker.step if knows_step(worker) else max(0, inputs.observation.step),
        signature=f"hang|{worker.phase.word}|{place}" if own else "",
        detected_s=worker.idle_s + suspects[0][0].silent_s,
        limits={
            **position_facts(inputs, worker),
            "idle_s": worker.idle_s,
            "os_state": state,
            "busy": worker.busy,
            "quiet_s": worker.quiet_s,
            "everywhere": everywhere,
            "watched_s": inputs.observation.watched_s,
            "grace_s": inputs.config.monitor.grace_s,
            **limit.facts(),
        },
    )
