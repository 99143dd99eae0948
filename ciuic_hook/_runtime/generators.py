"""Reads and writes the state of any generator of random numbers: Python's, NumPy's or torch's."""

from __future__ import annotations

import random
import sys
from typing import Any


def state_of(value: Any) -> Any:
    """None if the value is no generator."""
    kind, numpy = type(value), sys.modules.get("numpy.random")
    if kind is random.Random:
        return value.getstate()
    if kind is sys.modules["torch"].Generator:
        return bytes(value.get_state().tolist())
    if numpy and kind in (numpy.RandomState, numpy.Generator):
        return value.get_state() if kind is numpy.RandomState else value.bit_generator.state
    return None


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        torch = sys.modules["torch"]
        generator.set_state(torch.ByteTensor(list(state)) if isinstance(state, bytes) else state)
