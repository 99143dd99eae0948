"""[precision]: the number format of weights and activations."""

from typing import Literal

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located


class Precision(Section):
    """Master weights, gradients and optimizer state are float32 unless a DeepSpeed JSON says otherwise."""

    dtype: Literal["fp32", "bf16", "fp16", "fp8"] = "bf16"
    """Data type of the forward and backward pass. fp32 is for CPUs and debugging. fp16 needs device support and
    uses loss scaling. fp8 is bf16 with the matrix products of dense layers in E4M3 forward and E5M2 backward
    (HYBRID); it needs compute capability 8.9 or higher (Ada, Hopper). Routed experts stay in bf16; `ciuic check`
    prints the share of the FLOPs that runs in FP8."""
    fp8_emulate: bool = False
    """Emulate FP8 on devices without it, for numerical tests; slower than bf16."""

    def contradictions(self) -> list[str]:
        """Problems between keys of this section."""
        if self.fp8_emulate and self.dtype != "fp8":
            return [located("fp8_emulate", Message("config.nothing_to_emulate", dtype=self.dtype))]
        return []
