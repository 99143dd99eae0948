"""Flight recorders of all ranks side by side: which collective is stuck, and who did not come to it. Pure."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from ciuic.formats.protocol.evidence import Collective, WorkerEvidence
from ciuic.messages import Message

POINT_TO_POINT = frozenset({"send", "recv"})


class Fault(StrEnum):
    """What is wrong with a collective."""

    ABSENT = "absent"  # some ranks did not enter what others wait in
    MISMATCH = "mismatch"  # ranks called different things at the same place of the order
    STUCK = "stuck"  # all entered the same and nobody came out


@dataclass(frozen=True, kw_only=True)
class Finding:
    """`ranks`: those that are to blame or, when nobody is, that are in it. `others`: who waits, with their call."""

    fault: Fault
    group: str
    seq: int
    call: str
    ranks: tuple[int, ...]
    others: tuple[int, ...] = ()
    instead: str = ""  # what the blamed ranks called at that place
    since: float = 0.0  # when the first rank began to wait, by its own clock


def findings(workers: Iterable[WorkerEvidence]) -> tuple[Finding, ...]:
    """One a process group at most, the most telling first: whoever waits elsewhere is a victim itself.

    Ranks that wait for each other in two groups all wait elsewhere. Then whoever called out of turn left something
    out. Where that does not tell, the older wait is the cause: whoever did not come to it had gone on to the other.
    Clocks of hosts differ by less than a step takes, or the order says nothing.
    """
    ranks = {worker.rank: worker.collectives for worker in workers if worker.collectives}
    names = dict.fromkeys(entry.group for entries in ranks.values() for entry in entries)
    found = [finding for name in names if (finding := _of_group(name, ranks)) is not None]
    waiting = {rank for rank, entries in ranks.items() if any(not entry.done for entry in entries)}
    out_of_turn = {
        rank for rank, entries in ranks.items() if any(not item.done and item.out_of_turn for item in entries)
    }

    def excused(finding: Finding) -> bool:
        return finding.fault is Fault.ABSENT and set(finding.ranks) <= waiting

    def telling(finding: Finding) -> tuple[bool, int, bool, float]:
        in_turn = not set(finding.ranks) & out_of_turn
        return excused(finding), order.index(finding.fault), in_turn, finding.since

    order = (Fault.MISMATCH, Fault.ABSENT, Fault.STUCK)
    return tuple(sorted(found, key=telling))


def _of_group(name: str, ranks: Mapping[int, tuple[Collective, ...]]) -> Finding | None:
    calls: dict[int, dict[int, Collective]] = {}
    for rank, entries in ranks.items():
        mine = {entry.seq: entry for entry in entries if entry.group == name}
        declared = next(iter(mine.values())).ranks if mine else ()
        if mine and (not declared or rank in declared):
            calls[rank] = mine
    if all(entry.done for mine in calls.values() for entry in mine.values()):
        return None  # nobody waits here
    since = min(entry.at for mine in calls.values() for entry in mine.values() if not entry.done)
    found = _fault(name, calls)
    return replace(found, since=since) if found else None


def _fault(name: str, calls: Mapping[int, Mapping[int, Collective]]) -> Finding | None:
    mismatch = _mismatch(name, calls)
    if mismatch is not None:
        return mismatch
    last = {rank: max(mine) for rank, mine in calls.items()}
    least = min(last.values())
    # A rank waits in its oldest unfinished call. Under NCCL the later ones are only queued.
    unfinished = ([entry for entry in mine.values() if not entry.done] for mine in calls.values())
    waits = [min(entries, key=lambda entry: entry.seq) for entries in unfinished if entries]
    if all(entry.seq <= least for entry in waits):
        first = min(waits, key=lambda entry: entry.seq)
        return Finding(
            fault=Fault.STUCK,
            group=_shown(name),
            seq=first.seq,
            call=call_of(first),
            ranks=tuple(sorted(calls)),
        )
    behind = tuple(sorted(rank for rank, seq in last.items() if seq == least))
    ahead = tuple(sorted(set(last) - set(behind)))
    seq = least + 1
    entered = [calls[rank][seq] for rank in ahead if seq in calls[rank]]
    if entered and all(entry.done for entry in entered):
        return None  # a broadcast, say, that the others need not wait for
    call = call_of(entered[0]) if entered else Message("evidence.collective")
    return Finding(fault=Fault.ABSENT, group=_shown(name), seq=seq, call=call, ranks=behind, others=ahead)


def _mismatch(name: str, calls: Mapping[int, Mapping[int, Collective]]) -> Finding | None:
    """The first place in the order where not all ranks called the same. The fewer are to blame; of two, both."""
    if len(calls) < 2:
        return None
    common = set.intersection(*(set(mine) for mine in calls.values()))
    for seq in sorted(common):
        kinds = {rank: call_of(mine[seq]) for rank, mine in calls.items()}
        paired = set(kinds.values()) <= POINT_TO_POINT
        if paired or len(set(kinds.values())) == 1 or all(mine[seq].done for mine in calls.values()):
            continue
        usual, count = Counter(kinds.values()).most_common(1)[0]
        odd = tuple(sorted(rank for rank, kind in kinds.items() if kind != usual))
        even = tuple(sorted(set(kinds) - set(odd)))
        return Finding(
            fault=Fault.MISMATCH,
            group=_shown(name),
            seq=seq,
            call=usual,
            ranks=odd if count > len(odd) else (*odd, *even),
            others=even,
            instead=kinds[odd[0]],
        )
    return None


def call_of(entry: Collective) -> str:
    """The call, with its sizes where all ranks must agree on them."""
    # What a rank scatters, gathers or broadcasts to may differ in size, as may its parts of an all-to-all.
    same = entry.name.startswith(("all_reduce", "allreduce", "reduce", "barrier", "_all_gather", "_reduce"))
    return f"{entry.name} {entry.sizes}".strip() if same else entry.name


def _shown(group: str) -> str:
    """`default_pg` of `0:default_pg`."""
    return group.partition(":")[2] or group
