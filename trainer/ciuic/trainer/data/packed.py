"""Micro-batches of packed samples."""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any, Self

import torch

from ciuic.trainer.data.packed_reader import IGNORED


@dataclass(frozen=True, kw_only=True)
class Packed:
    """A micro-batch of packed samples. Indices and counts are computed on the host, so no pass waits for the device.

    `inputs`, `positions` and `records` have shape (samples, length); `records` numbers the records through the whole
    micro-batch, 0 is padding. `rows` are the flat indices of the supervised positions, `labels` their labels.
    `bounds` are the flat indices at which positions restart, then the end; `longest` is their largest distance. The
    `ahead_` fields are the same for multi-token prediction, over (samples, length - 1).
    """

    inputs: torch.Tensor
    positions: torch.Tensor
    records: torch.Tensor
    rows: torch.Tensor
    labels: torch.Tensor
    ahead_records: torch.Tensor
    ahead_rows: torch.Tensor
    ahead_labels: torch.Tensor
    record_count: int
    useful: int
    supervised: int
    bounds: torch.Tensor | None = None
    ahead_bounds: torch.Tensor | None = None
    longest: int = 0

    @classmethod
    def of(cls, samples: torch.Tensor) -> Self:
        """The micro-batch of these stacked samples: (samples, 4, length), on the host."""
        inputs, labels, positions, numbers = samples.transpose(0, 1).contiguous()
        counts = numbers.amax(dim=1, keepdim=True)
        records = torch.where(numbers > 0, numbers + counts.cumsum(0) - counts, 0)
        continues = records[:, :-1] == records[:, 1:]
        rows, targets = _supervised(labels)
        ahead_rows, ahead_targets = _supervised(torch.where(continues, labels[:, 1:], IGNORED))
        return cls(
            inputs=inputs,
            positions=positions,
            records=records,
            rows=rows,
            labels=targets,
            ahead_records=records[:, :-1] * continues,
            ahead_rows=ahead_rows,
            ahead_labels=ahead_targets,
            record_count=int(counts.sum()),
            useful=int((records > 0).sum()),
            supervised=int((labels != IGNORED).sum()),
            bounds=_bounds(positions),
            ahead_bounds=_bounds(positions[:, :-1]),
            longest=int(positions.max()) + 1,
        )

    def fully_supervised(self) -> Self:
        """The same inputs with an arbitrary label at every position, for measuring memory."""
        return self.of(torch.stack([self.inputs, self.inputs, self.positions, self.records.sign()], dim=1))

    def __len__(self) -> int:
        return len(self.inputs)

    def to(self, device: torch.device, *, non_blocking: bool = False) -> Self:
        """The micro-batch on this device."""
        return self._mapped(lambda tensor: tensor.to(device, non_blocking=non_blocking))

    def pin_memory(self) -> Self:
        """The micro-batch in page-locked memory."""
        return self._mapped(lambda tensor: tensor.pin_memory())

    def _mapped(self, move: Callable[[torch.Tensor], Any]) -> Self:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return replace(
            self, **{name: move(value) for name, value in values.items() if torch.is_tensor(value)}
        )


def _bounds(positions: torch.Tensor) -> torch.Tensor:
    starts = (positions.flatten() == 0).nonzero().flatten()
    return torch.cat([starts, starts.new_tensor([positions.numel()])]).int()


def _supervised(labels: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Flat indices of the supervised positions, and their labels with shape (1, count).

    Without any, one ignored position remains: every rank must run the head for the collectives of ZeRO to match.
    """
    flat = labels.flatten()
    rows = (flat != IGNORED).nonzero().flatten()
    rows = rows if len(rows) else rows.new_zeros(1)
    return rows, flat[rows].unsqueeze(0)


def token_counts(batch: torch.Tensor | Packed) -> tuple[int, int, int]:
    """The positions of a micro-batch: (all, not padding, supervised). For text the three are equal."""
    if isinstance(batch, Packed):
        return batch.inputs.numel(), batch.useful, batch.supervised
    count = batch.shape[0] * (batch.shape[1] - 1)
    return count, count, count
