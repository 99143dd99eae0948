"""Parameter counts computed from the configuration, so that a login node needs no torch for them."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.models.compatibility import data_tokenizer
from ciuic.config.models.folder import read_object
from ciuic.config.sections.data import in_storage
from ciuic.config.sections.model import Model

_QWEN3_HEAD_SIZE = 128  # transformers' default; the other dense families divide the hidden size


@dataclass(frozen=True, kw_only=True)
class Parameters:
    """`active` leaves out the routed experts that a token does not pass."""

    total: int
    active: int


def parameter_count(config: RunConfig) -> Parameters | None:
    """The size of the run's model. None for a custom script, for DeepSeek-V4, or if the vocabulary is unknown."""
    if config.job.command or config.model.family == "deepseek_v4":
        return None
    vocabulary = vocabulary_size(config)
    return None if vocabulary is None else count(config.model, vocabulary)


def vocabulary_size(config: RunConfig) -> int | None:
    """Rows of the embedding. None if they depend on data that cannot be read from here."""
    if config.model.vocab_size:
        return config.model.vocab_size
    path = config.data.sources[0].path
    tokenizer = None if in_storage(path) else data_tokenizer(path, config.data)
    return int(tokenizer.index["tokenizer"]["vocab_size"]) if tokenizer else None


def count(model: Model, vocab_size: int) -> Parameters:
    """The parameters of a model of any family but DeepSeek-V4."""
    settings, hidden = _settings(model), model.hidden_size
    attention = _grouped_attention(model, settings) if model.dense else _latent_attention(model, settings)
    bias = model.family in {"llama", "deepseek_v2"} and bool(settings.get("mlp_bias"))
    expert = _feed_forward(hidden, model.moe_intermediate_size, bias=False)
    shared = _feed_forward(hidden, model.moe_intermediate_size * model.shared_experts, bias=bias)
    mtp_layers = int(model.mtp_loss_weight > 0)
    mixture_layers = model.layers - model.dense_layers + mtp_layers
    total = (
        vocab_size * hidden * (1 if settings.get("tie_word_embeddings") else 2)
        + (model.layers + mtp_layers) * (attention + 2 * hidden)
        + model.dense_layers * _feed_forward(hidden, model.intermediate_size, bias=bias)
        + mixture_layers * (model.routed_experts * (expert + hidden) + shared)
        + mtp_layers * (2 * hidden * hidden + 3 * hidden)
        + hidden
    )
    idle = mixture_layers * (model.routed_experts - model.experts_per_token) * expert
    return Parameters(total=total, active=total - idle)


def _settings(model: Model) -> Mapping[str, Any]:
    return read_object(model.config_file) if model.config_file else {}


def _feed_forward(hidden: int, width: int, *, bias: bool) -> int:
    return 3 * hidden * width + (2 * width + hidden if bias else 0)


def head_size(model: Model, settings: Mapping[str, Any]) -> int:
    default = _QWEN3_HEAD_SIZE if model.family == "qwen3" else model.hidden_size // model.attention_heads
    return int(settings.get("head_dim") or default)


def _grouped_attention(model: Model, settings: Mapping[str, Any]) -> int:
    size = head_size(model, settings)
    queries = model.attention_heads * size
    keys = int(settings.get("num_key_value_heads") or model.attention_heads) * size
    total = 2 * model.hidden_size * (queries + keys)
    if model.family == "qwen2":  # always has biases, except on the output
        total += queries + 2 * keys
    elif settings.get("attention_bias"):
        total += queries + 2 * keys + model.hidden_size
    return total + (2 * size if model.family == "qwen3" else 0)  # norms of queries and keys


def _latent_attention(model: Model, settings: Mapping[str, Any]) -> int:
    hidden, heads = model.hidden_size, model.attention_heads
    queries = heads * (model.qk_nope_head_dim + model.qk_rope_head_dim)
    latent = model.kv_lora_rank + model.qk_rope_head_dim
    total = (
        (model.q_lora_rank * (hidden + 1 + queries) if model.q_lora_rank else hidden * queries)
        + hidden * latent
        + model.kv_lora_rank * (1 + heads * (model.qk_nope_head_dim + model.v_head_dim))
        + heads * model.v_head_dim * hidden
    )
    if settings.get("attention_bias"):
        total += model.q_lora_rank + latent + hidden
    if model.family == "deepseek_v32":
        total += model.index_head_dim * (model.q_lora_rank * model.index_heads + hidden + 2)
        total += hidden * model.index_heads
    return total
