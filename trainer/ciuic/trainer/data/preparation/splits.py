"""Which documents and records are held out for validation."""

from collections.abc import Sequence

import xxhash

_SCALE = 10**9
_TOLERANCE = 0.25  # of the smaller split


def by_hash(name: str) -> tuple[int, str]:
    """Sorts names into an order that looks random and is the same everywhere."""
    return xxhash.xxh3_64_intdigest(name.encode(errors="surrogateescape")), name


def held_out_documents(names: Sequence[str], sizes: Sequence[int], share: float) -> dict[int, float]:
    """Which part of which documents makes up `share` of the size. They are chosen by a hash of their names.

    The last one is cut if all of it would be too much.
    """
    total = sum(sizes)
    held, missing = {}, share * total
    for number in sorted(range(len(names)), key=lambda number: by_hash(names[number])):
        if missing <= 0:
            break
        is_whole = sizes[number] - missing <= _TOLERANCE * min(share, 1 - share) * total
        held[number] = 1.0 if is_whole else missing / sizes[number]
        missing -= sizes[number]
    return held


def is_held_out(number: int, share: float) -> bool:
    """For a stream of unknown length: one record in every window of 1 / `share`.

    Its place in the window is pseudo-random, because data is often periodic. In the first window it is the second
    record, so that any two records fill both splits.
    """
    if not share:
        return False
    parts = min(max(round(share * _SCALE), 1), _SCALE - 1)
    window = number * parts // _SCALE
    start, stop = -(-window * _SCALE // parts), -(-(window + 1) * _SCALE // parts)
    return number == (start + by_hash(str(window))[0] % (stop - start) if window else 1)
