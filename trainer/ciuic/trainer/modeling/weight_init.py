"""Random weights on all the CPUs that a rank may use: torch draws those of one tensor one after the other."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch
from transformers.initialization import TORCH_INIT_FUNCTIONS

_PORTION = 1 << 24


@contextmanager
def threaded() -> Iterator[None]:
    """Within it transformers fills large weights portion by portion, each from a seed of its own.

    The seeds are drawn in order from torch's generator, so the weights do not depend on the number of threads.
    """
    usual = TORCH_INIT_FUNCTIONS["normal_"]
    # Not torch's thread count, which is a rank's share during training: under ZeRO 3 one rank draws and the others wait.
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:

        def normal(
            tensor: torch.Tensor,
            mean: float = 0.0,
            std: float = 1.0,
            generator: torch.Generator | None = None,
        ) -> torch.Tensor:
            if tensor.numel() <= _PORTION or not tensor.is_contiguous():
                drawn: torch.Tensor = usual(tensor, mean=mean, std=std, generator=generator)
                return drawn
            portions = tensor.detach().view(-1).split(_PORTION)
            seeds = torch.randint(1 << 62, (len(portions),), generator=generator).tolist()

            def draw(portion: torch.Tensor, seed: int) -> None:
                portion.normal_(mean, std, generator=torch.Generator().manual_seed(seed))

            list(threads.map(draw, portions, seeds))
            return tensor

        TORCH_INIT_FUNCTIONS["normal_"] = normal
        try:
            yield
        finally:
            TORCH_INIT_FUNCTIONS["normal_"] = usual
