"""Summarises the stack dumps and flight recorders of all nodes in two lines."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ciuic.formats.journal.events import Judged
from ciuic.formats.protocol.evidence import NodeEvidence, WorkerEvidence, reads_batch
from ciuic.formats.protocol.gpu_health import LOST, query_errors
from ciuic.messages import Message, join, localize
from ciuic.messages.compose import aside, because
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.flight_recorder import Fault, Finding, findings
from ciuic.supervisor.core.detect.stacks import Group, groups, place
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.ranks import some_ranks

_GROUPS = 4
_LONGEST = 400
_NETWORK = re.compile(r"/(?:socket\.py|ssl\.py|fsspec/|urllib3/|httpcore/|botocore/|aiohttp/|grpc/)")
COLLECTIVE = "collective"  # no phase of a page: programs need not mark where they wait for each other


def digest(found: Sequence[NodeEvidence], advanced_s: float | None = None) -> Mapping[str, str]:
    """Language → two lines: where the ranks stand; and what recorders and devices add to it. Empty: nothing is known.

    `advanced_s`: the age of the last progress of a run that advances. Its pending collectives mean nothing.
    """
    workers = [worker for node in found for worker in node.workers if worker.os_state]
    if not (devices := _devices(found)) and not workers:
        return {}
    loaders = dict.fromkeys(_loader(item) for node in found for item in node.loaders)
    lines = join([*list(loaders)[:2], _stacks(workers)]), join([_recorders(workers, advanced_s), *devices])
    return {lang: "\n".join(localize(line, lang)[:_LONGEST] for line in lines) for lang in ("zh", "en")}


@dataclass(frozen=True, kw_only=True)
class Blocker:
    """Who kept the others waiting, and in which phase: the page's, or `collective`. Empty: the evidence does not tell."""

    ranks: tuple[int, ...] = ()
    phase: str = ""


def accused(found: Sequence[NodeEvidence]) -> Blocker:
    """What no step and no phase of the pages tells: who left a collective out, or that all are stuck in the same."""
    workers = {worker.rank: worker for node in found for worker in node.workers if worker.os_state}
    told = next(iter(findings(workers.values())), None)
    stopped = _stopped(workers.values())
    if stopped and (told is None or told.fault is Fault.STUCK):
        return Blocker(ranks=stopped, phase=_phase([workers[rank] for rank in stopped]))
    if told is None:
        stuck = bool(workers) and all(group.waits for group in groups(workers.values()))
        return Blocker(phase=COLLECTIVE if stuck else "")
    if told.fault is Fault.STUCK:
        return Blocker(phase=COLLECTIVE)
    there = [workers[rank] for rank in told.ranks if rank in workers]
    if told.fault is Fault.MISMATCH:
        return Blocker(ranks=told.ranks, phase=COLLECTIVE)
    return Blocker(ranks=told.ranks, phase=_phase(there))


def loading_ranks(found: Sequence[NodeEvidence]) -> tuple[int, ...]:
    """The ranks that wait for their DataLoader; none if any of them or their loaders waits for storage or the network."""
    ranks = [worker for node in found for worker in node.workers if reads_batch(worker)]
    for item in (*ranks, *(loader for node in found for loader in node.loaders)):
        if item.os_state == "D" or any(_NETWORK.search(frame.file) for frame in item.threads[0].frames):
            return ()
    return tuple(sorted(worker.rank for worker in ranks))


def _loader(worker: WorkerEvidence) -> str:
    doing, where = place(worker.threads[0].frames)
    return Message("evidence.loader_in", rank=worker.rank, function=doing, where=where)


def _phase(workers: Sequence[WorkerEvidence]) -> str:
    """`collective` when all of these are in one, else the phase that their pages agree on, else ""."""
    if workers and all(map(_waits, workers)):
        return COLLECTIVE
    phases = {worker.phase for worker in workers}
    return phases.pop() if len(phases) == 1 else ""


def _stopped(workers: Iterable[WorkerEvidence]) -> tuple[int, ...]:
    """Ranks that a signal has stopped: whoever is in a collective with them waits for them, and for no network."""
    return tuple(sorted(rank for group in groups(workers) if group.stopped for rank in group.ranks))


def _elsewhere(workers: Iterable[WorkerEvidence]) -> tuple[int, ...]:
    """Ranks whose stacks are outside the collective in which others' are."""
    found = groups(workers)
    if not any(group.waits for group in found):
        return ()
    return tuple(sorted(rank for group in found if group.known and not group.waits for rank in group.ranks))


def _waits(worker: WorkerEvidence) -> bool:
    """Whether the rank is in a collective itself: another than the one in which it is missed."""
    in_one = any(group.waits for group in groups([worker]))
    return in_one or any(not entry.done for entry in worker.collectives)


def order_for(failure: Judged | None) -> str:
    """The stable id of the dump for this failure; "" unless it is a hang."""
    if failure is None or failure.verdict != VerdictKind.HUNG or failure.cause != Cause.HANG:
        return ""
    return f"evidence-g{failure.generation:04d}"


def device_troubles(gpu: Mapping[str, Any]) -> tuple[str, ...]:
    """What NVML's figures of one GPU hold against it."""
    remapped = gpu.get("remapped") or {}
    found = []
    if LOST in query_errors(gpu):
        found.append(Message("gpu_health.lost"))
    if gpu.get("ecc_uncorrected"):
        found.append(Message("evidence.ecc", count=gpu["ecc_uncorrected"]))
    if remapped.get("failed"):
        found.append(Message("evidence.remap_failed"))
    elif remapped.get("pending"):
        found.append(Message("evidence.remap_pending"))
    if gpu.get("slowdown"):
        found.append(Message("evidence.throttled", causes=", ".join(gpu["slowdown"])))
    if gpu.get("recovery_action", "none") != "none":
        found.append(Message("evidence.recovery_action", action=gpu["recovery_action"]))
    return tuple(found)


def _stacks(workers: Sequence[WorkerEvidence]) -> str:
    parts = [_group(group) for group in groups(workers)]
    if len(parts) > _GROUPS:
        parts[_GROUPS:] = [Message("evidence.more_groups", count=len(parts) - _GROUPS)]
    return join(parts) or Message("evidence.no_process")


def _group(group: Group) -> str:
    count = len(group.ranks)
    described = Message(
        "evidence.stopped_in" if group.stopped else "evidence.running_in",
        ranks=Message("evidence.rank_count", count=count) if count > 3 else some_ranks(group.ranks),
        function=join(
            [group.doing or label("phase", group.phase), group.where and f"({group.where})"], "space"
        ),
    )
    return described if group.known else aside(described, Message("evidence.no_stack"))


def _recorders(workers: Sequence[WorkerEvidence], advanced_s: float | None) -> str:
    if advanced_s is not None and not _stopped(workers):
        return Message("evidence.advances", seconds=advanced_s)
    return next((_finding(item, workers) for item in findings(workers)), "") or _no_flight(workers)


def _devices(found: Sequence[NodeEvidence]) -> list[str]:
    return [
        because(f"{node.node} GPU {gpu.get('index', '?')}", join(troubles, "comma"))
        for node in found
        for gpu in node.gpus
        if (troubles := device_troubles(gpu))
    ]


def _finding(item: Finding, workers: Sequence[WorkerEvidence]) -> str:
    call, others = join([item.call, f"#{item.seq} ({item.group})"], "space"), some_ranks(item.others)
    if item.fault is Fault.STUCK:
        return _stuck(item, workers, call)
    if item.fault is Fault.ABSENT:
        return Message("evidence.absent", call=call, others=others, ranks=some_ranks(item.ranks))
    ranks = some_ranks(tuple(set(item.ranks) - set(item.others)))
    return Message("evidence.mismatch", ranks=ranks, instead=item.instead, others=others, call=call)


def _stuck(item: Finding, workers: Sequence[WorkerEvidence], call: str) -> str:
    """No rank has left the collective. A rank that is stopped or elsewhere is suspected before the network."""
    if stopped := _stopped(workers):
        waiting = tuple(rank for rank in item.ranks if rank not in stopped)
        others = some_ranks(waiting) if waiting else Message("evidence.others")
        return Message(
            "evidence.wait_for_stopped",
            call=call,
            others=others,
            ranks=some_ranks(stopped),
            count=len(waiting),
        )
    if elsewhere := _elsewhere(workers):
        return Message("evidence.elsewhere", call=call, ranks=some_ranks(elsewhere))
    if silent := sorted({worker.rank for worker in workers} - set(item.ranks)):
        return Message(
            "evidence.partly_recorded", ranks=some_ranks(item.ranks), call=call, others=some_ranks(silent)
        )
    return Message("evidence.all_stuck", call=call)


def _no_flight(workers: Sequence[WorkerEvidence]) -> str:
    """Why the recorders add nothing."""
    reason = next((worker.flight for worker in workers if worker.flight and not worker.collectives), "")
    if not reason and any(worker.collectives for worker in workers):
        return Message("evidence.none_pending")
    return reason and Message("evidence.no_recorder", reason=reason)
