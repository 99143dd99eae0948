"""[memory]: options that trade speed for memory. Results differ only by summation order."""

from typing import Literal

from pydantic import Field

from ciuic.config.sections.base import Section


class Memory(Section):
    """Activation checkpointing and chunked loss computation."""

    recompute: Literal["none", "half", "all"] = "none"
    """Decoder layers with activation checkpointing: none, every second one, or all. `all` costs about a fifth of
    the speed and keeps one layer's activations; try a smaller micro-batch first."""
    loss_chunk_tokens: int = Field(default=0, ge=0)
    """Tokens per chunk for logits and loss. 0 uses the whole micro-batch, whose logits take tokens * vocabulary * 6
    bytes and as much again for the gradient. 1024 suits large vocabularies."""
