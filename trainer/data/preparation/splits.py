"""Which documents and records are held out for validation."""

from collections.abc import Sequence

import xxhash

from contract.messages import Message
from trainer.data.ingest.errors import PrepareError

_SCALE = 10**9


def by_hash(name: str) -> tuple[int, str]:
    """Sorts names into an order that looks random and is the same everywhere."""
    return xxhash.xxh3_64_intdigest(name.encode(errors="surrogateescape")), name


def require_enough(documents: int, share: float) -> None:
    if not documents:
        raise PrepareError(Message("prepare.nothing_to_train"))
    if documents < 2 and share:
        raise PrepareError(Message("prepare.too_few_documents"))


def held_out_documents(names: Sequence[str], sizes: Sequence[int], share: float) -> set[int]:
    """Indices of whole documents that make up `share` of the size, chosen by a hash of their names."""
    require_enough(len(names), share)
    total = sum(sizes)
    order = sorted(range(len(names)), key=lambda number: by_hash(names[number]))
    for candidates in (order, sorted(order, key=sizes.__getitem__)):
        held, size = set(), 0
        for number in candidates[:-1]:
            if size >= share * total:
                break
            held.add(number)
            size += sizes[number]
        if size <= (1 + share) / 2 * total:  # else one large document took most of the corpus
            break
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
