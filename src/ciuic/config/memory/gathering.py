"""The whole weights that a rank holds under ZeRO 3, by following DeepSpeed's prefetch and release through one pass."""

from collections.abc import Mapping, Sequence
from itertools import accumulate, groupby
from typing import Any

from ciuic.config.memory.blocks import Block

_DEFAULTS = {
    "prefetch_bucket_size": 5e7,
    "param_persistence_threshold": 1e5,
    "max_reuse_distance": 1e9,
    "max_live_parameters": 1e9,
}
_Weight = tuple[int, int]  # a block's number, and the weight's within it


def stage_3_setting(zero: Mapping[str, Any], key: str) -> float:
    """DeepSpeed accepts these keys with and without a prefix."""
    return float(zero.get(f"stage3_{key}", zero.get(key, _DEFAULTS[key])))


def gathered(blocks: Sequence[Block], zero: Mapping[str, Any]) -> list[float]:
    """For each block, the elements that are gathered during its backward pass. `zero`: the JSON's `zero_optimization`.

    Every module call prefetches another bucket, so the lead grows until `max_live_parameters` stops it. A weight
    is not released if it is small, already prefetched again, or needed again within `max_reuse_distance`.
    """
    bucket, threshold, distance, most = (stage_3_setting(zero, key) for key in _DEFAULTS)
    sizes = {(at, n): size for at, block in enumerate(blocks) for n, size in enumerate(block.weights)}
    visits = _visits(blocks)
    uses = [weight for _, weights in visits for weight in weights]
    passed, following = [0, *accumulate(sizes[weight] for weight in uses)], _next_uses(uses)
    resident = {weight for weight, size in sizes.items() if size <= threshold}
    live = sum(sizes[weight] for weight in resident)
    found, used, fetched = [0.0] * len(blocks), 0, 0

    def fetch(until: int, at_least: float = 0) -> None:
        nonlocal live, fetched
        goal = live + at_least
        while fetched < len(uses) and (fetched < until or live < goal):
            live += 0 if uses[fetched] in resident else sizes[uses[fetched]]
            resident.add(uses[fetched])
            fetched += 1

    for at, weights in visits:
        first, used = used, used + len(weights)
        fetch(used)
        for _ in weights:
            fetch(used, min(bucket, most - live))
        found[at] = live + (0 if (0, 0) in resident else blocks[at].borrowed)
        for use, weight in enumerate(weights, first):
            again = following[use]
            soon = again is not None and (again < fetched or passed[again] - passed[use + 1] < distance)
            if not soon and sizes[weight] > threshold:
                resident.remove(weight)
                live -= sizes[weight]
    return found


def _visits(blocks: Sequence[Block]) -> list[tuple[int, list[_Weight]]]:
    """Blocks and their weights in the order of use: forward, then backward with recomputation."""
    forward = [(at, [(at, n) for n in range(len(block.weights))]) for at, block in enumerate(blocks)]
    visits = list(forward)
    for _, group in groupby(reversed(forward), key=lambda visit: blocks[visit[0]].layer):
        backward = list(group)
        if blocks[backward[0][0]].recomputed:
            visits += reversed(backward)
        visits += [(at, weights[::-1]) for at, weights in backward]
    return visits


def _next_uses(uses: Sequence[_Weight]) -> list[int | None]:
    later: dict[_Weight, int] = {}
    found: list[int | None] = []
    for use in reversed(range(len(uses))):
        found.append(later.get(uses[use]))
        later[uses[use]] = use
    return found[::-1]
