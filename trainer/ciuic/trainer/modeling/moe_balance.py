"""Measures expert load on the device, rebalances it after each step and reports it in the metrics.

The update without an auxiliary loss and the sequence-wise loss are those of DeepSeek-V3 (arXiv:2412.19437, 2.1.2).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from ciuic.config.sections.model import Model
from ciuic.trainer.data.packed import Packed
from ciuic.trainer.modeling.build import ROUTER_BIAS
from ciuic.trainer.runtime.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Load:
    """How one step's tokens fell on the experts, layer by layer.

    `violation` is the fullest expert's load over the mean, minus one (0: even); `starved` counts experts without a
    token.
    """

    violation: tuple[float, ...]
    starved: tuple[int, ...]


def load_of(counts: list[list[int]]) -> Load:
    """The figures of these counts: tokens by layer and expert."""
    return Load(
        violation=tuple(max(layer) * len(layer) / max(1, sum(layer)) - 1 for layer in counts),
        starved=tuple(layer.count(0) for layer in counts),
    )


class Routers:
    """Counts and balances the expert load of a model's routers. Only `settle` waits for the device, once a step."""

    def __init__(self, model: torch.nn.Module, wanted: Model, device: torch.device) -> None:
        """Watch the routers of this network, if it has any.

        Raises:
            ConfigError: a balance is asked for that these routers cannot have.
        """
        self._speed, self._weight = wanted.router_bias_speed, wanted.balance_loss_weight
        # transformers' own, and what DeepSpeed puts in its place under expert parallelism.
        self._routers = [m for m in model.modules() if type(m).__name__.lower().endswith("topkrouter")]
        if self._speed and not all(map(_has_bias, self._routers)):
            raise ConfigError(
                "[model] router_bias_speed: these routers have no bias; use balance_loss_weight"
            )
        experts: int = max((router.num_experts for router in self._routers), default=0)
        self._counts = torch.zeros(len(self._routers), experts, dtype=torch.int64, device=device)
        self._rows, self._ones = self._counts.unbind(), self._counts.new_ones(0)
        self._logits: list[torch.Tensor] = []
        self._watching = False
        self._packed: Packed | None = None
        self._gated: torch.Tensor | None = None
        for router in self._routers:
            gate = getattr(router, "gate", None)
            if gate is None:
                router.register_forward_hook(self._see)
            else:
                router.register_forward_hook(self._see_divided)
                gate.register_forward_hook(self._keep)

    def _see(self, router: Any, _inputs: Any, told: tuple[torch.Tensor, ...]) -> None:
        """Part of a compiled layer's graph, which must be the same for all layers and for their recomputation."""
        if torch.compiler.is_compiling() or self._watching:
            router.routed = (told[0] if self._weight else None, told[2])

    def _see_divided(self, router: Any, _inputs: Any, told: tuple[torch.Tensor, ...]) -> None:
        """DeepSpeed's router gives no logits; its gate has just computed them."""
        logits, self._gated = self._gated, None
        if self._watching:
            router.routed = (logits if self._weight else None, told[1])

    def _count(self) -> None:
        """Add what the routers chose in the pass that has just ended."""
        for counts, router in zip(self._rows, self._routers, strict=True):
            if router.routed is None:
                continue
            logits, chosen = router.routed
            places = chosen.flatten()
            if self._packed is None:
                if self._ones.shape != places.shape:
                    self._ones = torch.ones_like(places)
                counted = self._ones
            else:
                useful = _records_of(self._packed, chosen) > 0
                counted = useful.unsqueeze(1).expand(-1, chosen.shape[-1]).flatten().long()
            counts.scatter_add_(0, places, counted)
            if logits is not None:
                self._logits.append(logits)

    def _keep(self, _gate: Any, _inputs: Any, logits: torch.Tensor) -> None:
        self._gated = logits

    @property
    def have_loss(self) -> bool:
        """Whether a balance loss is trained on."""
        return bool(self._weight and self._routers)

    @contextmanager
    def watching(self, packed: Packed | None = None) -> Iterator[None]:
        """Around a forward pass of the training. Passes that recompute activations, or evaluate, do not count.

        `packed`: the micro-batch, if it is packed; its padding does not count.
        """
        self._watching, self._packed = True, packed
        self._clear()
        try:
            yield
            self._count()
        finally:
            self._watching = False
            self._clear()

    def _clear(self) -> None:
        for router in self._routers:
            vars(router)["routed"] = None  # a module's own setattr is slow

    def balance_loss(self, sequences: int) -> torch.Tensor | None:
        """The balance loss of the pass just watched, summed over its tokens; None where none is asked for.

        A sum like that of the loss beside it: unequal micro-batches give the gradient of one device. Computed here
        and not where the router is, so that a recomputed activation needs none of it.
        """
        seen, self._logits = self._logits, []
        if not seen:
            return None
        losses = [
            sequence_loss(logits, sequences, experts_per_token=router.top_k, affinity=_affinity_of(router))
            if self._packed is None
            else _record_loss(logits, self._packed, router)
            for logits, router in zip(seen, self._routers, strict=True)
        ]
        return self._weight * torch.stack(losses).sum()

    def forget(self) -> None:
        """What was counted belongs to a step that begins again."""
        self._counts.zero_()
        self._logits.clear()

    def settle(self, *, applied: bool) -> Load | None:
        """After a step: the load over all ranks and micro-steps, and unless it was dropped the biases' update by it.

        All ranks add up the same whole numbers, so their biases stay equal to the last bit.
        """
        if not self._routers:
            return None
        if dist.get_world_size() > 1:
            dist.all_reduce(self._counts)
        if applied and self._speed:
            counts = self._counts.float()
            steps = self._speed * torch.sign(counts.mean(dim=1, keepdim=True) - counts)
            for router, step in zip(self._routers, steps, strict=True):
                getattr(router, ROUTER_BIAS).add_(step)
        found = load_of(self._counts.tolist())
        self._counts.zero_()
        return found


def _records_of(packed: Packed, logits: torch.Tensor) -> torch.Tensor:
    """The record of each token that a router saw; the multi-token prediction layer sees one token less per sample."""
    whole = logits.shape[:-1].numel() == packed.records.numel()
    return (packed.records if whole else packed.ahead_records).flatten()


def _record_loss(logits: torch.Tensor, packed: Packed, router: Any) -> torch.Tensor:
    """`sequence_loss` with each packed record as a sequence of its own, and without the padding."""
    experts, records = logits.shape[-1], _records_of(packed, logits)
    scores = _affinity_of(router)(logits.float().view(-1, experts))
    with torch.no_grad():
        # Only integers are scattered: on a GPU, the order of a floating-point sum would vary between runs.
        cells = (records.unsqueeze(1) * experts + scores.topk(router.top_k, dim=-1).indices).flatten()
        counts = cells.new_zeros((packed.record_count + 1) * experts)
        counts = counts.scatter_add_(0, cells, torch.ones_like(cells)).view(-1, experts)
        share = counts * experts / counts.sum(dim=1, keepdim=True).clamp_min(1)
        share[0].zero_()
    return (share[records] * scores / scores.sum(dim=-1, keepdim=True)).sum()


def _has_bias(router: torch.nn.Module) -> bool:
    return getattr(router, ROUTER_BIAS, None) is not None


def _affinity_of(router: Any) -> Callable[[torch.Tensor], torch.Tensor]:
    """How this router makes scores of logits: V4's by a function of its configuration, V3's by sigmoid, V2's by softmax."""
    own: Callable[[torch.Tensor], torch.Tensor] | None = getattr(router, "score_fn", None)
    return own or (torch.sigmoid if _has_bias(router) else partial(torch.softmax, dim=-1))


def sequence_loss(
    logits: torch.Tensor,
    sequences: int,
    *,
    experts_per_token: int,
    affinity: Callable[[torch.Tensor], torch.Tensor],
) -> torch.Tensor:
    """Equations 17 to 20: sum over experts of share chosen times mean affinity, times tokens, summed over sequences.

    Both factors are 1/experts in an even sequence, scaled so that the loss per token is 1 then.
    """
    experts = logits.shape[-1]
    scores = affinity(logits.float().view(sequences, -1, experts))
    tokens = scores.shape[1]
    with torch.no_grad():
        chosen = scores.topk(experts_per_token, dim=-1).indices.flatten(1)
        share = torch.zeros_like(scores[:, 0]).scatter_add_(
            1, chosen, torch.ones_like(chosen, dtype=scores.dtype)
        )
        share *= experts / (experts_per_token * tokens)
    mean = (scores / scores.sum(dim=-1, keepdim=True)).mean(dim=1)
    return (share * mean).sum() * tokens
