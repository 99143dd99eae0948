"""One process as rank 0 of a job of any size, to measure its memory.

torch's fake process group sends nothing, but DeepSpeed shards, gathers and reduces as in the real job. The numbers
that result are meaningless.
"""

from typing import Any

import deepspeed
import torch
import torch.distributed as dist

from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.worker import Worker


class StandIn(Ranks):
    """Every other rank is taken to say what this one says."""

    def __init__(self, worker: Worker, *, accelerator: str) -> None:
        self.rank, self.size = worker.rank, worker.world_size
        self.device = (
            torch.device("cuda", worker.local_rank) if accelerator == "cuda" else torch.device("cpu")
        )
        if accelerator == "cuda":
            torch.cuda.set_device(self.device)
        dist.init_process_group(dist.Backend.FAKE, rank=self.rank, world_size=self.size)
        deepspeed.init_distributed(dist_backend=dist.Backend.FAKE, auto_mpi_discovery=False)

    def sums(self, *numbers: float) -> list[float]:
        return [float(number) * self.size for number in numbers]

    def gather(self, value: Any) -> list[Any]:
        return [value] * self.size


def fill_shards(model: torch.nn.Module, deviation: float) -> None:
    """Random values for this rank's ZeRO 3 shards. Drawing the whole of a large model would take minutes."""
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.ds_tensor.normal_(std=deviation)
