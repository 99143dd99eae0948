"""The output head: logits, or the loss in portions so that the logits of a micro-batch never exist at once."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import torch
from torch.utils.checkpoint import checkpoint

from ciuic_hook.shared.snapshots.capture import replaced


class ChunkedHead(torch.nn.Linear):  # type: ignore[misc]
    """The output head, which gives the summed loss instead of logits while it has targets.

    The logits of one portion live at a time, in the backward pass too, which computes them again. The weight is used
    inside this module's own forward pass, so ZeRO-3 has gathered it.
    """

    portion: int
    _targets: torch.Tensor | None = None

    def towards(self, targets: torch.Tensor) -> AbstractContextManager[None]:
        """The next pass gives the loss of predicting these."""
        return replaced(self, _targets=targets)

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Logits, or the loss summed over all targets in float32."""
        if self._targets is None:
            return super().forward(hidden)
        portions = zip(
            hidden.flatten(0, 1).split(self.portion), self._targets.flatten().split(self.portion), strict=True
        )
        losses = [
            checkpoint(self._loss, part, targets, use_reentrant=False, preserve_rng_state=False)
            for part, targets in portions
        ]
        return torch.stack(losses).sum()

    def _loss(self, hidden: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        logits = torch.nn.functional.linear(hidden, self.weight)
        return torch.nn.functional.cross_entropy(logits.float(), targets, reduction="sum")


def select_rows(hidden: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """The states at these flat positions of (samples, length, width), with shape (1, rows, width)."""
    return hidden.flatten(0, 1).index_select(0, rows).unsqueeze(0)


@contextmanager
def only_rows(head: torch.nn.Module, rows: torch.Tensor) -> Iterator[None]:
    """Restrict the head's next call to these positions: prompts and padding need no logits."""

    def select(_head: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor]:
        hook.remove()  # multi-token prediction calls the head again, with other positions
        return (select_rows(inputs[0], rows),)

    with head.register_forward_pre_hook(select) as hook:
        yield


def summed_cross_entropy(head: torch.nn.Module, hidden: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """The loss of predicting these targets by this head, summed, in float32."""
    if isinstance(head, ChunkedHead):
        with head.towards(targets):
            chunked: torch.Tensor = head(hidden)
        return chunked
    return torch.nn.functional.cross_entropy(
        head(hidden).float().flatten(0, 1), targets.flatten(), reduction="sum"
    )
