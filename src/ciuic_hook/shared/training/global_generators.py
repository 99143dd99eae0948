"""Reads and sets the global random number generators of Python, NumPy and torch."""

import random
import sys
from typing import Any


def random_state() -> dict[str, Any]:
    torch, numpy = sys.modules["torch"], sys.modules.get("numpy")
    state = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if numpy is not None:
        state["numpy"] = numpy.random.get_state()
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def set_random_state(state: dict[str, Any]) -> None:
    torch = sys.modules["torch"]
    random.setstate(state["python"])
    torch.set_rng_state(state["torch"])
    if "numpy" in state:
        sys.modules["numpy"].random.set_state(state["numpy"])
    if state.get("cuda") is not None:  # None: in earlier checkpoints of the built-in trainer
        torch.cuda.set_rng_state(state["cuda"])
