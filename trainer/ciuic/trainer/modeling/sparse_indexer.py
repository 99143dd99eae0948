"""DeepSeek-V3.2's sparse attention while it trains: its indexers learn to choose what the attention looks at.

Each layer has an indexer that chooses, for each token, the `index_topk` earlier ones which its attention may see.
transformers computes that choice without a gradient. The loss is the report's (arXiv:2512.02556, 2.1): the distance
between what the attention gave to the chosen tokens, over all heads, and what the indexer thought of them. Its inputs
are detached: the indexers learn from it alone, and nothing else does.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint
from transformers import AttentionInterface

from ciuic.config.memory.blocks import INDEXER_QUERIES
from ciuic.config.sections.model import Model

INDEXED = "indexed_sdpa"
RECORD_POSITIONS = "record_positions"


@dataclass(frozen=True, kw_only=True)
class IndexerPass:
    """One layer's pass: what its indexer was given, and what the attention made of the tokens that it chose.

    `chosen`, `weights` and `seen`: (samples, length, chosen); `seen` tells the chosen ones that are not in the future.
    """

    indexer: Any
    given: tuple[torch.Tensor, ...]  # states, compressed queries, cosines, sines
    chosen: torch.Tensor
    weights: torch.Tensor
    seen: torch.Tensor


class Indexers:
    """Computes the loss of a model's sparse-attention indexers, if any. Only passes within `watching` count."""

    def __init__(self, model: torch.nn.Module, wanted: Model) -> None:
        """Watch the sparse attention of this network, if it has any."""
        self._weight = wanted.indexer_loss_weight
        self._layers = [m for m in model.modules() if type(m).__name__ == "DeepseekV32Attention"]
        self._given: tuple[torch.Tensor, ...] = ()
        self._looks: list[IndexerPass] = []
        self._watching = False
        for attention in self._layers:
            attention.indexer.register_forward_pre_hook(self._keep, with_kwargs=True)
            attention.record_pass = partial(self._record, attention.indexer)

    def __bool__(self) -> bool:
        return bool(self._layers)

    def _keep(self, _indexer: Any, _: tuple[Any, ...], given: dict[str, Any]) -> None:
        if self._watching:
            states, queries = given["hidden_states"].detach(), given["q_resid"].detach()
            self._given = (states, queries, *given["position_embeddings"])

    def _record(self, indexer: Any, weights: torch.Tensor, chosen: torch.Tensor, seen: torch.Tensor) -> None:
        look = IndexerPass(indexer=indexer, given=self._given, chosen=chosen, weights=weights, seen=seen)
        self._looks.append(look)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Around a forward pass of the training. Passes that recompute activations, or evaluate, do not count."""
        self._watching = True
        for attention in self._layers:
            attention.watched = True
        try:
            yield
        finally:
            self._watching = False
            for attention in self._layers:
                attention.watched = False

    def loss(self, records: torch.Tensor | None = None) -> torch.Tensor | None:
        """The weighted loss of the pass just watched: summed over its tokens, the mean over the layers.

        Computed here and not in the pass, so that a recomputed activation needs none of it.
        `records`: of packed samples, (samples, length); 0 marks padding, which does not count.
        """
        looks, self._looks = self._looks, []
        if not looks:
            return None
        return self._weight * torch.stack([distance(look, records) for look in looks]).mean()

    def forget(self) -> None:
        """What was seen belongs to a step that begins again."""
        self._looks.clear()


def indexed_attention(
    module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor,
    *,
    indices: torch.Tensor,
    scaling: float,
    dropout: float = 0.0,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Torch's attention over the tokens that the indexer chose, as transformers calls it. `indices`: (samples, length, chosen)."""
    if getattr(module, "watched", False):
        indices = indices[..., : key.shape[2]]  # filled up with -1
        chosen, seen = indices.clamp_min(0), indices >= 0
        module.record_pass(given_weights(query, key, chosen.long(), seen, scaling), chosen, seen)
    found = torch.nn.functional.scaled_dot_product_attention(
        query, key, value, attn_mask=attention_mask, dropout_p=dropout, scale=scaling
    )
    return found.transpose(1, 2).contiguous(), None


AttentionInterface.register(INDEXED, indexed_attention)


def _select_within_records(
    select: Callable[..., torch.Tensor], scores: torch.Tensor, *given: Any, **named: Any
) -> torch.Tensor:
    """Keeps an indexer's choice inside each record. transformers separates records only in a batch of one sample."""
    if (positions := named.get(RECORD_POSITIONS)) is not None:
        tokens = torch.arange(scores.shape[-1], device=scores.device)
        scores = scores.masked_fill(tokens < (tokens - positions).unsqueeze(-1), -math.inf)
    return select(scores, *given, **named)


@cache
def _separate_records() -> None:
    from transformers.models.deepseek_v32 import modeling_deepseek_v32 as library

    library.select_indexer_tokens = partial(_select_within_records, library.select_indexer_tokens)


def record_arguments(positions: torch.Tensor) -> dict[str, torch.Tensor]:
    """The model's keyword arguments for packed samples, whose `positions` restart at each record."""
    _separate_records()
    return {RECORD_POSITIONS: positions}


def given_weights(
    query: torch.Tensor, key: torch.Tensor, chosen: torch.Tensor, seen: torch.Tensor, scaling: float
) -> torch.Tensor:
    """What the attention gives to each chosen token, the mean over its heads: (samples, length, chosen), sums to 1.

    `query`, `key`: (samples, heads, length, size).
    """
    query, key, portions = query.detach().float(), key.detach().float(), []
    for at in range(0, query.shape[2], INDEXER_QUERIES):
        part = slice(at, at + INDEXER_QUERIES)
        scores = query[:, :, part] @ key.transpose(-1, -2) * scaling
        among = chosen[:, part].unsqueeze(1).expand(-1, query.shape[1], -1, -1)
        scores = scores.gather(-1, among).masked_fill(~seen[:, part].unsqueeze(1), -math.inf)
        portions.append(scores.softmax(dim=-1).mean(dim=1))
    return torch.cat(portions, dim=1)


def distance(look: IndexerPass, records: torch.Tensor | None = None) -> torch.Tensor:
    """Kullback-Leibler distance from what the attention gave to what the indexer thought, summed over the tokens.

    The scores of all token pairs exist for one chunk of queries at a time; the backward pass recomputes them.
    """
    query, key, heads = _projections(look.indexer, *look.given)
    chunked = (query, heads, look.chosen, look.weights, look.seen)
    of_chunk = partial(checkpoint, _token_distances, use_reentrant=False, preserve_rng_state=False)
    chunks = zip(*(each.split(INDEXER_QUERIES, dim=1) for each in chunked), strict=True)
    lost = torch.cat([of_chunk(look.indexer.softmax_scale, key, *chunk) for chunk in chunks], dim=1)
    return (lost if records is None else torch.where(records > 0, lost, 0.0)).sum()


def _token_distances(scale: float, key: torch.Tensor, *chunk: torch.Tensor) -> torch.Tensor:
    query, heads, chosen, weights, seen = chunk
    scores = _scores(query, key, heads, scale).gather(-1, chosen.long())
    predicted = scores.masked_fill(~seen, -math.inf).log_softmax(dim=-1)
    return torch.where(seen, weights * (weights.clamp_min(1e-12).log() - predicted), 0.0).sum(dim=-1)


def _scores(query: torch.Tensor, key: torch.Tensor, heads: torch.Tensor, scale: float) -> torch.Tensor:
    """The report's equation 1, as transformers computes it: (samples, length, length), unmasked."""
    # One product for all queries and heads: broadcasting would copy the keys for each query.
    products = (query.float().flatten(1, 2) @ key.transpose(-1, -2)).unflatten(1, query.shape[1:3])
    return (heads.unsqueeze(-2) @ torch.relu(products * scale)).squeeze(-2)


def _projections(
    indexer: Any, states: torch.Tensor, queries: torch.Tensor, cosines: torch.Tensor, sines: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """An indexer's queries, and in float32 its keys and the weights of its heads."""
    # Here and not above: runs of other families need not wait for it.
    from transformers.models.deepseek_v32.modeling_deepseek_v32 import apply_rotary_pos_emb

    samples, length, _ = states.shape
    rotated = indexer.qk_rope_head_dim
    query = indexer.wq_b(queries).view(samples, length, indexer.n_heads, indexer.head_dim)
    key = indexer.k_norm(indexer.wk(states)).unsqueeze(2)
    query_turned, key_turned = apply_rotary_pos_emb(
        query[..., :rotated], key[..., :rotated], cosines, sines, unsqueeze_dim=2
    )
    query = torch.cat([query_turned, query[..., rotated:]], dim=-1)
    key = torch.cat([key_turned, key[..., rotated:]], dim=-1).squeeze(2).float()
    weights = (
        indexer.weights_proj(states.to(indexer.weights_proj.weight.dtype)).float() * indexer.n_heads**-0.5
    )
    return query, key, weights
