"""Seeds the random number generators of a rank that no saved state belongs to."""

import random

import numpy as np
import torch


def fresh_random_state(device: torch.device, *, seed: int, step: int, rank: int) -> None:
    """Give the generators a stream of their own, made of these three numbers alone.

    The rule when the number of ranks has changed: no stream belongs to anybody then, old or new.
    """
    mixed = np.random.SeedSequence((seed, step, rank))
    python, numpy, here, there = (int(word) for word in mixed.generate_state(4))
    random.seed(python)
    np.random.seed(numpy)  # noqa: NPY002
    torch.random.default_generator.manual_seed(here)
    if device.type == "cuda":
        with torch.cuda.device(device):
            torch.cuda.manual_seed(there)
