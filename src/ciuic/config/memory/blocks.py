"""A model as a sequence of blocks, with the tensors that transformers' eager code holds for each micro-batch.

Every term is a tensor that autograd saves or that a backward pass creates; none is a fitted constant.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.models.folder import read_object
from ciuic.config.models.size import head_size

FP32 = 4
_INDEX = 8  # bytes of an int64
INDEXER_QUERIES = 256  # of a sample, that the trainer scores against all keys at a time for V3.2's loss


@dataclass(frozen=True, kw_only=True)
class Block:
    """Part of a layer. `weights`: elements of each parameter on one rank; `shared_by`: expert parallel size.

    In bytes: `saved` lives from its forward to its backward pass, `working` only during one of them.
    `layer` is None outside the decoder layers. `borrowed`: elements of another block's weight that it uses.
    """

    weights: tuple[int, ...] = ()
    saved: float = 0
    working: float = 0
    layer: int | None = None
    recomputed: bool = False
    shared_by: int = 1
    borrowed: int = 0


def model_settings(config: RunConfig) -> Mapping[str, Any]:
    """The model's config.json; empty if it has none."""
    file = config.model.config_file
    return read_object(file) if file else {}


class Network:
    """The blocks of any family but DeepSeek-V4. `packed`: samples hold several records, so attention has a mask.

    `settings`: the content of the model's config.json, which is read if it is not given.
    """

    def __init__(
        self, config: RunConfig, vocabulary: int, *, packed: bool, settings: Mapping[str, Any] | None = None
    ) -> None:
        self._config, self._model, self._vocabulary, self._packed = config, config.model, vocabulary, packed
        self._settings = model_settings(config) if settings is None else settings
        self._hidden, self._length = config.model.hidden_size, config.batch.sequence_length
        self._tokens = config.batch.micro_batch_size * self._length
        self.width = FP32 if config.precision.dtype == "fp32" else 2  # bytes of a weight or an activation
        self.layer_input = self._tokens * self._hidden * self.width

    def blocks(self) -> list[Block]:
        """In the order of the forward pass."""
        model, table = self._model, self._vocabulary * self._hidden
        tied = bool(self._settings.get("tie_word_embeddings"))
        mask = self._tokens * self._length if self._packed or model.family == "deepseek_v32" else 0
        found = [Block(weights=(table,), saved=mask)]
        for layer in range(model.layers):
            found += self._layer(layer)
        if model.family == "deepseek_v32":
            found.append(self._indexer_targets(found))
        found.append(self._norm(self._hidden))
        head = Block(borrowed=table) if tied else Block(weights=(table,))
        if model.mtp_loss_weight:
            found += [*self._head(head), *self._layer(model.layers)]
            head = Block(borrowed=table)
        found += self._head(head)
        if model.family == "deepseek_v32":
            found.append(self._indexer_losses())
        return found

    def _layer(self, layer: int) -> Iterator[Block]:
        model = self._model
        attention = self._grouped_attention() if model.dense else self._latent_attention()
        blocks = [self._norm(self._hidden), attention, self._norm(self._hidden)]
        if layer < model.dense_layers:
            blocks.append(self._feed_forward(model.intermediate_size))
        else:
            shared = self._feed_forward(model.moe_intermediate_size * model.shared_experts)
            blocks += [self._router(), self._experts(), shared]
        if layer == model.layers:
            blocks.insert(0, self._prediction_input())
        recomputed = {"none": False, "half": layer % 2 == 0, "all": True}[self._config.memory.recompute]
        if recomputed and model.family == "deepseek_v32":
            blocks.insert(2, Block(working=self._indexer_selection()))
        return (replace(block, layer=layer, recomputed=recomputed) for block in blocks)

    def _norm_bytes(self, size: int) -> int:
        """Per token: the input in float32, the normalized values, and the output, which the next product saves."""
        return size * (FP32 + 2 * self.width)

    def _norm(self, size: int) -> Block:
        tokens = self._tokens
        return Block(weights=(size,), saved=tokens * self._norm_bytes(size), working=tokens * size * 3 * FP32)

    def _feed_forward(self, size: int) -> Block:
        """Saves gate, activation, up and their product; two gradients take the place of the product."""
        each = self._tokens * size * self.width
        matrix = size * self._hidden
        return Block(weights=(matrix,) * 3, saved=4 * each, working=2 * each + self._fp8(size, matrix))

    def _fp8(self, size: int, matrix: int) -> int:
        """Scaling a tensor to FP8 makes three float32 copies of it."""
        if self._config.precision.dtype != "fp8":
            return 0
        return 3 * FP32 * max(self._tokens * max(size, self._hidden), matrix)

    def _router(self) -> Block:
        """Computes in float32, on copies unless the model does too."""
        experts = self._model.routed_experts
        copies = (self._tokens + experts) * self._hidden if self.width < FP32 else 0
        return Block(weights=(experts * self._hidden,), saved=FP32 * (copies + 2 * self._tokens * experts))

    def _experts(self) -> Block:
        """A row for each token and chosen expert. Outputs are weighted in float32. Assumes an even load."""
        model, parallel = self._model, self._config.deepspeed.expert_parallel
        rows, size = self._tokens * model.experts_per_token, model.moe_intermediate_size
        matrices = model.routed_experts // parallel * size * self._hidden
        return Block(
            weights=(matrices,) * 3 if parallel > 1 else (2 * matrices, matrices),
            saved=rows * (self.width * (2 * self._hidden + 4 * size) + 4 * _INDEX),
            working=rows * max(3 * FP32 * self._hidden, 2 * self.width * size),
            shared_by=parallel,
        )

    def _latent_attention(self) -> Block:
        model, hidden = self._model, self._hidden
        heads, rank, latent = model.attention_heads, model.q_lora_rank, model.kv_lora_rank
        queries = heads * (model.qk_nope_head_dim + model.qk_rope_head_dim)
        expanded, values = heads * (model.qk_nope_head_dim + model.v_head_dim), heads * model.v_head_dim
        weights = (
            *((hidden * rank, rank, rank * queries) if rank else (hidden * queries,)),
            *(hidden * (latent + model.qk_rope_head_dim), latent, latent * expanded, values * hidden),
        )
        if model.family == "deepseek_v32":
            size = model.index_head_dim
            weights += (rank * model.index_heads * size, hidden * size, hidden * model.index_heads)
        # Queries, keys, the expansion of which the values are a view, and the output.
        saved = self._norm_bytes(rank + latent) + self.width * (2 * queries + expanded + values)
        working = self.width * 2 * (queries + values)
        return self._attention(weights, saved, working, queries, even=queries == values)

    def _grouped_attention(self) -> Block:
        model, hidden = self._model, self._hidden
        size = head_size(model, self._settings)
        queries = model.attention_heads * size
        keys = int(self._settings.get("num_key_value_heads") or model.attention_heads) * size
        repeated = queries if self._packed else keys  # the kernels take a mask or grouped heads, not both
        saved = self.width * 2 * (queries + repeated)
        if model.family == "qwen3":  # norms of queries and keys
            saved += (FP32 + self.width) * (queries + keys)
        weights = (hidden * queries, hidden * keys, hidden * keys, hidden * queries)
        even = repeated == queries or self.width < FP32 or not self._config.job.gpus_per_node
        return self._attention(
            weights, saved, self.width * 2 * (queries + repeated), queries, even=even, grouped=True
        )

    def _attention(
        self,
        weights: tuple[int, ...],
        saved: int,
        working: int,
        size: int,
        *,
        even: bool,
        grouped: bool = False,
    ) -> Block:
        """Adds what depends on the kernel to these bytes per token.

        Torch has no fused kernel for heads of two sizes on a CPU, nor for grouped heads in float32 on a GPU.
        """
        if not even and (grouped or not self._config.job.gpus_per_node):
            scores = FP32 * self._model.attention_heads * self._length
            saved, working = saved + scores, working + 2 * scores
        elif self._packed or self._model.family == "deepseek_v32":
            saved += self.width * self._length  # the mask as numbers
        working = self._tokens * working + self._fp8(size, max(weights))
        return Block(weights=weights, saved=self._tokens * saved, working=working)

    def _head(self, head: Block) -> list[Block]:
        """The loss saves the log-probabilities in float32, and its backward pass makes two gradients as large."""
        chunk = self._config.memory.loss_chunk_tokens
        logits = min(chunk or self._tokens, self._tokens) * self._vocabulary
        if not chunk:
            return [
                replace(head, working=logits * self.width),
                Block(saved=FP32 * logits, working=2 * FP32 * logits),
            ]
        # Each further chunk's gradient of the weight is added to that of the first.
        gradient = self._vocabulary * self._hidden * self.width if chunk < self._tokens else 0
        return [replace(head, working=gradient), Block(working=3 * FP32 * logits + gradient)]

    def _prediction_input(self) -> Block:
        """The multi-token prediction layer's three further norms and its projection."""
        hidden = self._hidden
        return Block(
            weights=(2 * hidden * hidden, hidden, hidden, hidden),
            saved=self._tokens * 3 * self._norm_bytes(hidden),
        )

    def _indexer_selection(self) -> int:
        """To select tokens, transformers scores all pairs for each indexer head at once, in float32."""
        heads, size = self._model.index_heads, self._model.index_head_dim
        copied = size if self._config.batch.micro_batch_size > 1 else 0  # the keys, for each query
        scores = FP32 * self._length * (heads + max(2 * heads, copied))
        return self._tokens * (scores + (FP32 + self.width) * heads * size)

    def _chunk_scores(self, heads: int) -> int:
        queries = self._config.batch.micro_batch_size * min(INDEXER_QUERIES, self._length)
        return FP32 * queries * heads * self._length

    def _indexer_targets(self, blocks: list[Block]) -> Block:
        """What V3.2's forward pass keeps of all layers for the indexers' loss, and needs to find it in the last one."""
        model = self._model
        chosen = min(model.index_topk, self._length) * (2 * FP32 + 1)  # position, attention weight, mask
        recomputed = len({block.layer for block in blocks if block.recomputed})  # others save these anyway
        inputs = self.width * (self._hidden + model.q_lora_rank)
        copies = 2 * FP32 * model.attention_heads * (model.qk_nope_head_dim + model.qk_rope_head_dim)
        weights = self._tokens * copies + 2 * self._chunk_scores(model.attention_heads)
        attention = self._latent_attention().saved if blocks[-1].recomputed else 0
        return Block(
            saved=self._tokens * (model.layers * chosen + recomputed * inputs),
            working=attention + max(self._indexer_selection(), weights),
        )

    def _indexer_losses(self) -> Block:
        """Saves the indexers' queries, keys and head weights. One chunk's scores are recomputed, with two gradients."""
        heads, size = self._model.index_heads, self._model.index_head_dim
        each = self.width * (heads + 1) * size + FP32 * (heads + size)
        return Block(saved=self._model.layers * self._tokens * each, working=3 * self._chunk_scores(heads))
