"""Loss on the held-out part: the same samples each time, divided over the ranks, the same number on every rank."""

from typing import Any

import torch

from ciuic.config import RunConfig
from ciuic.config.job_sizes.split import passes
from ciuic.states import Phase
from ciuic.trainer.batch.reduced import reduced_size
from ciuic.trainer.data.batches import micro_batch, stack
from ciuic.trainer.data.corpora import Reader
from ciuic.trainer.data.packed import token_counts
from ciuic.trainer.data.packed_reader import IGNORED, LABELS, ConversationReader
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import ConfigError
from ciuic.trainer.step import summed_loss
from ciuic_hook.shared.progress import ProgressRecord


class Evaluation:
    """The held-out samples of this rank.

    All ranks run the same number of forward passes (ZeRO-3 gathers weights in each), so the wanted number of samples
    is rounded up to whole micro-batches. They are spread evenly over the held-out part, repeating when it is smaller.
    Repeated conversations count once, except in a mixture, where repetition carries the weights.
    On fewer nodes the samples are those of the full size.
    """

    def __init__(self, config: RunConfig, reader: Reader, ranks: Ranks) -> None:
        size, reduced = config.batch.micro_batch_size, reduced_size(config, ranks.size)
        whole = size * (reduced.full_ranks if reduced else ranks.size)
        total = -(-config.data.evaluate_samples // whole) * whole
        portions = passes(total, ranks.size, reduced.micro_batch if reduced else size)
        numbers, mine = reader.spread(total), range(ranks.rank, total, ranks.size)
        samples = stack(reader, [numbers[at] for at in mine])
        if isinstance(reader, ConversationReader):
            repeated = torch.tensor([at > 0 and numbers[at] == numbers[at - 1] for at in mine])
            samples[repeated, LABELS] = IGNORED
        self._batches = [micro_batch(part) for part in samples.tensor_split(portions)]
        (self._supervised,) = ranks.sums(sum(token_counts(batch)[2] for batch in self._batches))
        if not self._supervised:
            raise ConfigError(
                "[batch] sequence_length: truncation removes every held-out answer; raise it, "
                "or set data.evaluate_interval_steps = 0"
            )
        self._ranks = ranks

    def loss(self, engine: Any, page: ProgressRecord, *, step: int) -> float:
        """Mean loss per supervised held-out token over all ranks, the same number on every rank."""
        engine.eval()
        total = 0.0
        with torch.no_grad():
            for number, batch in enumerate(self._batches):
                page.mark(step=step, phase=Phase.EVALUATE, micro_step=number)
                total += float(summed_loss(engine, batch.to(self._ranks.device)))
        engine.train()
        return self._ranks.sums(total)[0] / self._supervised
