"""Whether this generation runs on fewer nodes than the job has (`job.min_nodes`)."""

import os
from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.config.job_sizes.split import MICRO_BATCH_VARIABLE


@dataclass(frozen=True, kw_only=True)
class Reduced:
    """`full_ranks`: the world size of the whole job. `micro_batch`: the largest that this generation starts with."""

    full_ranks: int
    micro_batch: int


def reduced_size(config: RunConfig, ranks: int) -> Reduced | None:
    """None at full size."""
    if not config.job.is_reduced(ranks):
        return None
    chosen = int(os.environ.get(MICRO_BATCH_VARIABLE) or config.batch.micro_batch_size)
    return Reduced(full_ranks=config.job.world_size, micro_batch=chosen)
