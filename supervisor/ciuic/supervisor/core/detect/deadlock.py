"""Proof from flight recorders that collectives can never complete. A rank that is merely late proves nothing."""

import re
from collections.abc import Container, Iterable, Mapping, Sequence

from ciuic.formats.protocol.evidence import Collective, NodeEvidence, WorkerEvidence
from ciuic.messages import Message, join
from ciuic.supervisor.core.detect.flight_recorder import POINT_TO_POINT, call_of
from ciuic.supervisor.core.detect.stacks import groups
from ciuic.supervisor.core.messages.ranks import some_ranks

_WAITING_S = 4.0  # a rank that computes with others issues collectives more often
_NEEDS_ALL = ("all", "_all", "barrier", "reduce_scatter", "_reduce_scatter")
_PART = re.compile(r"coalesced|\w+_oop")
_SHOWN = 3

_Group = tuple[str, tuple[int, ...]]


def waiting_ranks(found: Iterable[NodeEvidence]) -> tuple[int, ...]:
    """Ranks with an unfinished collective and no new one for some time, by their own node's clock."""
    return tuple(
        sorted(
            worker.rank
            for node in found
            for worker in node.workers
            if any(not call.done for call in worker.collectives)
            and all(
                0 < call.at < node.at - _WAITING_S
                for call in worker.collectives
                if call.name not in POINT_TO_POINT
            )
        )
    )


def mismatch(found: Iterable[NodeEvidence]) -> str:
    """Which ranks wait in which calls, if that proves a deadlock; otherwise ""."""
    workers = [worker for node in found for worker in node.workers]
    calls = _different_calls(workers) or _circular_wait(workers)
    ranks: dict[str, list[int]] = {}
    for rank, call in sorted(calls.items()):
        name = call.group.partition(":")[2] or call.group
        ranks.setdefault(f"{call_of(call)} #{call.seq} ({name})", []).append(rank)
    fewest_first = sorted(ranks.items(), key=lambda item: len(item[1]))[:_SHOWN]
    return join(
        (Message("stall.in_call", ranks=some_ranks(some), call=call) for call, some in fewest_first), "comma"
    )


def _different_calls(workers: Sequence[WorkerEvidence]) -> Mapping[int, Collective]:
    """Unfinished calls that differ at the same place in a group's order.

    Finished calls are left out: they may be from a destroyed group of the same name. So are coalesced calls: their
    parts share one place, and each rank may have kept other parts.
    """
    places: dict[tuple[_Group, int], dict[int, Collective]] = {}
    coalesced = set()
    for worker in workers:
        for call in worker.collectives:
            if not call.done and call.name not in POINT_TO_POINT:
                place = (_group(call), call.seq)
                if worker.rank in places.setdefault(place, {}) or _PART.fullmatch(call.name):
                    coalesced.add(place)
                places[place][worker.rank] = call
    in_order = (
        places[place] for place in sorted(places, key=lambda place: place[1]) if place not in coalesced
    )
    return next((calls for calls in in_order if len(set(map(call_of, calls.values()))) > 1), {})


def _circular_wait(workers: Sequence[WorkerEvidence]) -> Mapping[int, Collective]:
    """Ranks whose main threads are blocked in collectives, sends or receives, each of which lacks another one of these ranks.

    An unfinished call alone does not block a rank: it may be asynchronous, or another thread's.
    """
    in_collective = {rank for group in groups(workers) if group.waits for rank in group.ranks}
    in_collective |= {worker.rank for worker in workers if worker.waits}
    blocked = {
        worker.rank: worker
        for worker in workers
        if _awaited(worker) or (worker.rank in in_collective and _oldest_unfinished(worker))
    }
    while blocked:
        entered = _entered_by_all(blocked.values())
        members = {_group(call): call.ranks for item in blocked.values() for call in _oldest_unfinished(item)}
        closed = {group for group, ranks in members.items() if ranks and blocked.keys() >= set(ranks)}
        free = [rank for rank, worker in blocked.items() if _may_complete(worker, entered, closed, blocked)]
        if not free:
            break
        for rank in free:
            del blocked[rank]
    return {rank: _awaited(worker) or _oldest_unfinished(worker)[0] for rank, worker in blocked.items()}


def _entered_by_all(workers: Iterable[WorkerEvidence]) -> Mapping[_Group, int]:
    """For each group, the last call that all of its members among these ranks have made."""
    entered: dict[_Group, int] = {}
    workers = list(workers)
    members = {
        _group(call): call.ranks
        for worker in workers
        for call in worker.collectives
        if call.seq == 1 and not call.done
    }
    for worker in workers:
        newest = {_group(call): call.seq for call in sorted(worker.collectives, key=lambda call: call.seq)}
        entered |= {group: min(seq, entered.get(group, seq)) for group, seq in newest.items()}
        entered |= {
            group: 0 for group, ranks in members.items() if group not in newest and worker.rank in ranks
        }
    return entered


def _awaited(worker: WorkerEvidence) -> Collective | None:
    """The send or receive in which the main thread is blocked."""
    return next((call for call in worker.collectives if call.name in POINT_TO_POINT and not call.done), None)


def _may_complete(
    worker: WorkerEvidence,
    entered: Mapping[_Group, int],
    closed: Container[_Group],
    blocked: Mapping[int, WorkerEvidence],
) -> bool:
    """`closed`: groups whose members are all blocked. In any other, a call with a root may wait for a rank that works."""
    if (own := _awaited(worker)) is not None:
        peer = blocked.get(own.ranks[own.name == "send"])
        return peer is None or any(
            (call.group == own.group and call.name != own.name and call.seq >= own.seq)
            for call in peer.collectives
        )
    return any(
        call.seq <= entered[_group(call)] or not (call.name.startswith(_NEEDS_ALL) or _group(call) in closed)
        for call in _oldest_unfinished(worker)
    )


def _oldest_unfinished(worker: WorkerEvidence) -> list[Collective]:
    """One call of each group in which the rank has any unfinished."""
    unfinished = sorted((call for call in worker.collectives if not call.done), key=lambda call: -call.seq)
    return list({_group(call): call for call in unfinished}.values())


def _group(call: Collective) -> _Group:
    """Name, first and last rank: disjoint groups can share a name."""
    return call.group, (*call.ranks[:1], *call.ranks[-1:])
