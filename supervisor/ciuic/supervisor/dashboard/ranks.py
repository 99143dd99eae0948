"""The rank map: run-length encoded status, idle time and lag of all ranks.

A healthy run of 16,384 ranks is `g,16384;`: equal neighbours are told once, so that what is sent grows with what is odd.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import groupby
from typing import Any

from ciuic.config import RunConfig
from ciuic.formats.layout import by_number
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.timeouts import Limit, limit_for, patient_limit
from ciuic.supervisor.core.model.context import launched, silent_limit_s
from ciuic.supervisor.core.model.observation import NodeSeen, Observation
from ciuic.supervisor.core.model.progress_sources import has_signal, has_stepped, knows_step
from ciuic.supervisor.core.model.verdict import Verdict

# Letters of what a rank does, the worst first: a table shows the ranks in this order.
FAILED, SUSPECT, STOPPED, UNHEARD, STILL, BEHIND, MUTE, ENDED, GOING, VACANT = "xhznsbuegv"
ORDER = (FAILED, SUSPECT, STOPPED, UNHEARD, STILL, BEHIND, MUTE, ENDED, GOING, VACANT)
_PHASE_LETTERS = "ABCDEFGHIJKL"  # by Phase's number
_WELL = frozenset({0, 75})
_MOST_ROWS = 24
_LAG = 2  # in one step all the others are one behind whoever is first
_SHARES = 4  # of the limit

Worker = tuple[NodeSeen, WorkerHeartbeat]


def rank_map(observation: Observation, verdict: Verdict, config: RunConfig) -> dict[str, Any]:
    """`nodes` by place, `size` ranks a node, a string for each quantity, and the oddest ranks in rows."""
    nodes, size, found = _places(observation, config)
    if not any(found):
        return {"nodes": list(nodes), "size": size}
    ahead = max(worker.step for _, worker in observation.workers)
    letters = _letters(found, observation, verdict, config)
    limit = _limits(observation, verdict, config)
    numbers = [_number(item, place, letters[place]) for place, item in enumerate(found)]
    return {
        **({} if numbers == list(range(len(found))) else {"numbers": numbers}),
        "nodes": list(nodes),
        "size": size,
        "step": ahead,
        "doing": _short(letters),
        "still": _short(_still(item, limit) for item in found),
        "behind": _short(str(_lag(item[1], ahead)) if item and _counts(item[1]) else "?" for item in found),
        "phase": _short(_phase(item, letter) for item, letter in zip(found, letters, strict=True)),
        "rows": _rows(found, letters, nodes, size),
    }


def worst_of_nodes(
    observation: Observation, verdict: Verdict, config: RunConfig
) -> tuple[tuple[str, ...], str]:
    """The nodes, and the worst letter of each one's ranks; no letters while there is no worker."""
    nodes, size, found = _places(observation, config)
    if not any(found):
        return nodes, ""
    letters = _letters(found, observation, verdict, config)
    worst = (min(letters[at : at + size], key=ORDER.index) for at in range(0, len(letters), size))
    return nodes, _short(worst)


def worse(one: str, other: str) -> str:
    """Of two such strings over the same nodes the worse letter of each; a string without letters says nothing."""
    if not one or not other or one == other:
        return one or other
    pairs = zip(_unfolded(one), _unfolded(other), strict=True)
    return _short(min(pair, key=ORDER.index) for pair in pairs)


def _unfolded(text: str) -> Iterator[str]:
    for part in text.split(";")[:-1]:
        letter, count = part.split(",")
        yield from letter * int(count)


def _places(observation: Observation, config: RunConfig) -> tuple[tuple[str, ...], int, list[Worker | None]]:
    """The nodes in the order of their ranks, the places on each, and the worker in each place, if there is one."""
    nodes = observation.members or tuple(
        sorted({seen.node for seen, _ in observation.workers}, key=by_number)
    )
    if launched(observation):
        on_node: dict[str, list[Worker | None]] = {node: [] for node in nodes}
        for seen, worker in observation.workers:
            on_node.get(seen.node, []).append((seen, worker))
        size = max([1, *map(len, on_node.values())])
        return (
            nodes,
            size,
            [item for items in on_node.values() for item in items + [None] * (size - len(items))],
        )
    found: list[Worker | None] = [None] * (len(nodes) * config.job.ranks_per_node)
    for seen, worker in observation.workers:
        if 0 <= worker.rank < len(found):
            found[worker.rank] = (seen, worker)
    return nodes, config.job.ranks_per_node, found


def _number(item: Worker | None, place: int, letter: str) -> int | None:
    """The rank in a place; None for a vacant one, and for a command that has not started ranks."""
    if item is None:
        return None if letter == VACANT else place
    return None if item[1].stand_in else item[1].rank


def _counts(worker: WorkerHeartbeat) -> bool:
    return knows_step(worker) or worker.source is Source.PROGRAM


def _letters(
    found: Sequence[Worker | None],
    observation: Observation,
    verdict: Verdict,
    config: RunConfig,
) -> list[str]:
    ahead = max(worker.step for _, worker in observation.workers)
    suspects = frozenset(verdict.suspects if verdict.failed or verdict.told else ())
    silent_s = silent_limit_s(config, observation.lag_s)
    limit = _limits(observation, verdict, config)
    missing = VACANT if launched(observation) else UNHEARD
    letters = []
    for item in found:
        if item is None:
            letters.append(missing)
            continue
        seen, worker = item
        if worker.exit_code is not None:
            letters.append(ENDED if worker.exit_code in _WELL else FAILED)
        elif worker.rank in suspects and not worker.stand_in:
            letters.append(SUSPECT)
        elif worker.os_state in {"T", "t"}:
            letters.append(STOPPED)
        elif seen.silent_s > silent_s:
            letters.append(UNHEARD)
        elif not has_signal(worker):
            letters.append(MUTE)
        elif worker.idle_s > limit(worker) / 2:
            letters.append(STILL)
        else:
            letters.append(BEHIND if _counts(worker) and ahead - worker.step >= _LAG else GOING)
    return letters


def _limits(
    observation: Observation, verdict: Verdict, config: RunConfig
) -> Callable[[WorkerHeartbeat], float]:
    """For how long (s) this worker's counter may stand still. In a stall, no longer than the verdict's limit."""
    stands = verdict.kind in {VerdictKind.STALLED, VerdictKind.HUNG}
    most = float(verdict.limits.get("limit_s", math.inf)) if stands else math.inf

    @cache
    def of_phase(phase: Phase, began: bool) -> Limit:
        return limit_for(phase, config.monitor, observation.usual, first_step_done=began)

    resumed = observation.resume_step or 0

    def of_worker(worker: WorkerHeartbeat) -> float:
        if worker.source is Source.PROGRAM:
            return min(most, of_phase(worker.phase, worker.step > resumed).seconds)
        return min(
            most, patient_limit(worker, config.monitor, first_step_done=has_stepped(worker, resumed)).seconds
        )

    return of_worker


def _still(item: Worker | None, limit: Callable[[WorkerHeartbeat], float]) -> str:
    """Quarters of the limit for which it has stood still, 4 beyond it."""
    if item is None or item[1].exit_code is not None or not has_signal(item[1]):
        return "?"
    return str(min(_SHARES, int(_SHARES * item[1].idle_s / max(1e-9, limit(item[1])))))


def _lag(worker: WorkerHeartbeat, ahead: int) -> int:
    behind = ahead - worker.step
    return 0 if behind < _LAG else min(9, behind)


def _phase(item: Worker | None, letter: str) -> str:
    """Of one that goes on the phase is a matter of the moment, and says nothing."""
    if item is None or letter == GOING:
        return "-"
    return _PHASE_LETTERS[int(item[1].phase)]


def _rows(
    found: Sequence[Worker | None], letters: Sequence[str], nodes: Sequence[str], size: int
) -> list[list[Any]]:
    """[rank, node, pid, what it does, phase, step, seconds without progress], the oddest first; all of a small run."""
    place = {letter: number for number, letter in enumerate(ORDER)}
    few = len(found) <= _MOST_ROWS
    shown = [rank for rank, letter in enumerate(letters) if letter != VACANT and (few or letter != GOING)]
    odd = sorted(shown, key=lambda rank: (place[letters[rank]], rank))[:_MOST_ROWS]
    rows: list[list[Any]] = []
    for rank in odd:
        item, node = found[rank], nodes[rank // size]
        if item is None:
            rows.append([rank, node, None, letters[rank], None, None, None])
            continue
        seen, worker = item
        still = round(worker.idle_s + seen.silent_s, 1) if letters[rank] != GOING else None
        progress = [worker.step if knows_step(worker) else None, still if has_signal(worker) else None]
        number = _number(item, rank, letters[rank])
        rows.append([number, node, worker.pid, letters[rank], worker.phase.word, *progress])
    return rows


def _short(letters: Iterable[str]) -> str:
    """`ggggs` → `g,4;s,1;`."""
    return "".join(f"{letter},{sum(1 for _ in group)};" for letter, group in groupby(letters))
