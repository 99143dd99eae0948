"""What a replay and a cross-check conclude from the ranks' results. Pure."""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Sequence

from ciuic.formats.protocol.integrity import Kind


def trace(origin: Collection[int], receivers: Collection[int], failed: Collection[int]) -> Kind:
    """NaN appeared on `origin`. Then `receivers` computed those ranks' samples, and it appeared on `failed`."""
    if set(receivers) == set(origin):
        return Kind.UNTRACED
    return Kind.FOLLOWS_DATA if set(receivers) <= set(failed) else Kind.FOLLOWS_RANK


def vote(groups: Sequence[Hashable], results: Sequence[Sequence[int]]) -> tuple[Kind | None, tuple[int, ...]]:
    """The most serious finding and its ranks; None if all agree. Both arguments have one item per rank.

    Ranks of one group must agree to the last bit. Each rank's `results` come from repeating one computation.
    """
    members = defaultdict(list)
    for rank, group in enumerate(groups):
        members[group].append(rank)
    compared = [ranks for ranks in members.values() if len(ranks) > 1]
    if not compared:
        return Kind.NO_PEERS, ()
    found: dict[Kind, list[int]] = defaultdict(list)
    for ranks in compared:
        counts = Counter(value for rank in ranks for value in results[rank])
        common, count = counts.most_common(1)[0]
        unstable = sum(len(set(results[rank])) > 1 for rank in ranks)
        if 2 * unstable > len(ranks) or (len(ranks) > 2 and count <= len(results[0])):
            found[Kind.IRREPRODUCIBLE] = []
        elif 2 * count <= counts.total():
            found[Kind.NO_MAJORITY] += ranks
        else:
            for rank in (rank for rank in ranks if set(results[rank]) != {common}):
                found[Kind.MISMATCH_ONCE if common in results[rank] else Kind.MISMATCH].append(rank)
    order = (Kind.IRREPRODUCIBLE, Kind.MISMATCH, Kind.NO_MAJORITY, Kind.MISMATCH_ONCE)
    return next(((kind, tuple(sorted(found[kind]))) for kind in order if kind in found), (None, ()))
