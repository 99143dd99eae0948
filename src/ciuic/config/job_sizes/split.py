"""How a global batch is divided among ranks when it is no multiple of their number. Pure."""

MICRO_BATCH_VARIABLE = "CIUIC_MICRO_BATCH"
"""For the workers of a generation on fewer nodes: the micro-batch that the supervisor has chosen."""


def shares(samples: int, ranks: int) -> tuple[int, ...]:
    """The samples of each rank. They differ by at most one, the larger ones first."""
    whole, rest = divmod(samples, ranks)
    return tuple(whole + (rank < rest) for rank in range(ranks))


def passes(samples: int, ranks: int, micro_batch: int) -> int:
    """Forward passes of every rank, which collectives need to be equal. There must be a sample for each rank.

    No pass may be empty, so uneven shares need passes of two samples even where `micro_batch` is 1.
    """
    return min(-(-samples // (ranks * micro_batch)), samples // ranks)


def largest_pass(samples: int, ranks: int, micro_batch: int) -> int:
    """The most samples that any rank computes at once."""
    return -(-samples // (ranks * passes(samples, ranks, micro_batch)))
