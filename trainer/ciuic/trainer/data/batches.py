"""What one rank computes in one optimizer step."""

from dataclasses import dataclass

import numpy as np
import torch

from ciuic.formats.data.sampling import Sampler, Taken
from ciuic.trainer.batch.plan import Plan
from ciuic.trainer.data.corpora import Reader
from ciuic.trainer.data.packed import Packed, token_counts
from ciuic_hook.shared.background import Background


@dataclass(frozen=True, kw_only=True)
class Window:
    """The micro-batches of one rank for one step: each (micro_batch, sequence_length + 1) token numbers, or `Packed`.

    `taken` are the positions of all ranks together.
    """

    micro_batches: tuple[torch.Tensor | Packed, ...]
    taken: Taken

    @property
    def counts(self) -> list[int]:
        """This rank's positions in this step: all, not padding, supervised."""
        return [sum(column) for column in zip(*map(token_counts, self.micro_batches), strict=True)]

    def fully_supervised(self) -> "Window":
        """The window with a label at every position: the most memory that samples of this shape can need."""
        batches = (its.fully_supervised() if isinstance(its, Packed) else its for its in self.micro_batches)
        return Window(micro_batches=tuple(batches), taken=self.taken)


class Batches:
    """Reads this rank's samples of a step, and prefetches those of the next. Only one read runs at a time."""

    def __init__(self, reader: Reader, sampler: Sampler, *, rank: int, device: torch.device) -> None:
        """`device`: where the samples go from here."""
        self._device = device
        self._reader = reader
        self._sampler = sampler
        self._rank = rank
        self._plan: Plan | None = None
        self._portions: tuple[range, ...] = ()
        self._next: Background[Window] | None = None
        self._next_is: tuple[int, Plan] | None = None

    def window(self, position: int, plan: Plan, rank: int | None = None) -> Window:
        """This rank's part, or that of `rank`, of the step that starts at this sampler position and is cut like this.

        Raises:
            OSError: its samples cannot be read.
        """
        ahead, expected = self._next, self._next_is == (position, plan)
        if ahead is not None:
            ahead.wait()  # one at a time reads
        if rank is not None:
            return self._read(position, plan, plan.portions(rank))
        found = (
            self._read(position, plan)
            if ahead is None or not expected
            else self._or_again(ahead, position, plan)
        )
        end = found.taken.end
        self._next_is = (end, plan)
        self._next = Background(lambda: self._read(end, plan), "samples ahead")
        return found

    def _or_again(self, ahead: Background[Window], position: int, plan: Plan) -> Window:
        try:
            return ahead.result()
        except OSError:  # a moment ago; now is another try
            return self._read(position, plan)

    def _read(self, position: int, plan: Plan, portions: tuple[range, ...] = ()) -> Window:
        if plan != self._plan:
            self._plan, self._portions = plan, plan.portions(self._rank)
        taken = self._sampler.take(position, plan.global_batch)
        micro_batches = []
        for portion in portions or self._portions:
            numbers = [self._sampler.sample(taken.positions[at]) for at in portion]
            micro_batches.append(self._ready(micro_batch(stack(self._reader, numbers))))
        return Window(micro_batches=tuple(micro_batches), taken=taken)

    def _ready(self, batch: torch.Tensor | Packed) -> torch.Tensor | Packed:
        """For a GPU in locked memory: from any other, the copy would first wait for all that the device has to do."""
        if self._device.type != "cuda":
            return batch
        with torch.cuda.device(
            self._device
        ):  # a new thread stands at the first one, and would claim memory there
            return batch.pin_memory()


def _span(batches: Batches, position: int, plan: Plan) -> tuple[int, int]:
    """The sampler positions of that step, without reading its samples."""
    taken = batches._sampler.take(position, plan.global_batch)  # noqa: SLF001
    return taken.start, taken.end


def micro_batch(samples: torch.Tensor) -> torch.Tensor | Packed:
    """Stacked samples in the form that a forward pass takes."""
    return Packed.of(samples) if samples.ndim == 3 else samples


def stack(reader: Reader, samples: list[int]) -> torch.Tensor:
    """These samples as one int64 tensor: (samples, length + 1), or (samples, 4, length) if packed."""
    return torch.from_numpy(np.stack([reader.sample(number) for number in samples]))
