"""[batch]: global batch, micro-batch and adaptive batching."""

from typing import Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located, within


class Batch(Section):
    """The global batch affects optimization; the micro-batch affects memory and speed."""

    global_batch_size: int = Field(default=16, ge=1)
    """Samples per optimizer step, across all ranks."""
    micro_batch_size: int = Field(default=4, ge=1)
    """Samples per forward pass on one rank; raise it as far as memory allows."""
    sequence_length: int = Field(default=128, ge=2)
    """Tokens per sample."""
    adaptive: Literal["off", "grow", "fixed-global-batch", "balance"] = "off"
    """Adaptive batching. grow: add accumulation steps, and so grow the global batch, while devices are underused.
    fixed-global-batch: use larger micro-batches and fewer accumulation steps. balance: give slower ranks fewer
    samples. off: no adaptation and no measurement."""
    source: Literal["phases", "nvml", "prometheus"] = "phases"
    """Source of utilization and memory metrics: step timings and process memory (phases; also works on CPU), NVML
    through the node agent, or a Prometheus server."""
    utilization_low: float = Field(default=0.6, gt=0, lt=1)
    """Utilization below which a step counts as underused."""
    patience: int = Field(default=3, ge=1)
    """Consecutive underused steps, or speed measurements, required before a change."""
    memory_high: float = Field(default=0.92, gt=0, le=1)
    """Fraction of device memory at which the micro-batch is reduced."""
    memory_headroom: float = Field(default=0.1, ge=0, lt=1)
    """Margin below memory_high that is required before the batch grows."""
    max_micro_batch_size: int = Field(default=0, ge=0)
    """Upper limit of the micro-batch; 0: limited only by memory."""
    max_accumulation_steps: int = Field(default=64, ge=1)
    """Upper limit of accumulation steps with adaptive = "grow"."""
    cooldown_steps: int = Field(default=10, ge=0)
    """Minimum number of steps between changes."""
    lr_rule: Literal["none", "sqrt", "linear"] = "none"
    """Learning rate scaling when the global batch grows: none, square root or linear."""
    prometheus_url: str = ""
    """Server URL for source = "prometheus", such as http://host:9090."""
    prometheus_utilization: str = "ciuic_gpu_utilization_ratio"
    """PromQL of the utilisation, 0 to 1, one series per device with the labels `node` and `gpu` (for DCGM's exporter:
    DCGM_FI_DEV_GPU_UTIL / 100 with relabelling)."""
    prometheus_memory: str = "ciuic_gpu_memory_used_bytes / ciuic_gpu_memory_total_bytes"
    """PromQL for the fraction of memory in use, with the same labels."""

    def contradictions(self) -> list[str]:
        """Problems between keys of this section."""
        found = []
        if self.lr_rule != "none" and self.adaptive != "grow":
            found.append(located("lr_rule", Message("config.lr_rule_needs_grow")))
        if self.memory_headroom >= self.memory_high:
            found.append(
                located(
                    "memory_headroom", Message("config.headroom_too_large", headroom=self.memory_headroom)
                )
            )
        if 0 < self.max_micro_batch_size < self.micro_batch_size:
            found.append(
                located(
                    "max_micro_batch_size", Message("config.below_micro_batch", size=self.micro_batch_size)
                )
            )
        if self.source == "prometheus" and not self.prometheus_url:
            found.append(located("prometheus_url", Message("config.prometheus_url_required")))
        return found

    def accumulation_steps(self, ranks: int) -> int:
        """Micro-steps of each rank in one optimizer step.

        Raises:
            ValueError: the global batch does not divide; the message names what would.
        """
        portion = self.micro_batch_size * ranks
        if self.global_batch_size % portion:
            below = self.global_batch_size // portion * portion
            fits = Message("validation.either", first=below, last=below + portion) if below else str(portion)
            raise ValueError(
                located(
                    "global_batch_size",
                    Message(
                        "config.batch_not_divisible",
                        size=self.global_batch_size,
                        micro=self.micro_batch_size,
                        ranks=ranks,
                        product=portion,
                        fits=fits,
                    ),
                )
            )
        return self.global_batch_size // portion

    def divides(self, ranks: int) -> list[str]:
        """What is wrong with the batch on so many ranks, as `batch.key: sentence`; empty when it divides."""
        try:
            self.accumulation_steps(ranks)
        except ValueError as error:
            return [within("batch", str(error))]
        return []

    @property
    def tokens_per_step(self) -> int:
        """Tokens of one optimizer step, all ranks together."""
        return self.global_batch_size * self.sequence_length
