"""The share of a model's matrix FLOPs that runs in FP8, computed from its shape without torch.

Products are counted per token of a forward pass. The backward pass doubles each in the same format.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from ciuic.config.models.folder import read_object
from ciuic.config.models.size import head_size
from ciuic.config.sections.model import Model
from ciuic.messages import Message

TILE = 16  # FP8 products need both sizes to be multiples of it

# transformers' defaults for keys that a config.json may omit.
_V4 = {"head_dim": 512, "o_groups": 8, "o_lora_rank": 1024, "hc_mult": 4, "index_n_heads": 64, "index_head_dim": 128}  # fmt: skip
_SPARSE, _HEAVY = "compressed_sparse_attention", "heavily_compressed_attention"
_V4_RATES = {_SPARSE: 4, _HEAVY: 128}


class _Product(NamedTuple):
    multiplications: float
    fp8: bool = False


def fp8_share(model: Model, vocabulary: int, length: int, settings: Mapping[str, Any]) -> float:
    """The share, from 0 to 1, for sequences of `length` tokens. Attention counts half of all pairs of tokens.

    `settings`: the model's config.json; empty if the recipe gives the shape.
    """
    products = [*_layers(model, settings, length), _Product(model.hidden_size * vocabulary)]
    if model.mtp_loss_weight:
        products += [*_latent_attention(model, length), *_mixture(model, model.shared_experts)]
        products.append(_Product(model.hidden_size * (2 * model.hidden_size + vocabulary)))
    in_fp8 = sum(product.multiplications for product in products if product.fp8)
    return in_fp8 / sum(product.multiplications for product in products)


def fp8_summary(
    model: Model, vocabulary: int | None, length: int, settings: Mapping[str, Any] | None = None
) -> str:
    """The share as a line of text. Without the vocabulary the output head is left out, which gives an upper bound.

    `settings`: by default read from the config.json that the recipe names.
    """
    if settings is None:
        settings = read_object(model.config_file) if model.config_file else {}
    share = fp8_share(model, vocabulary or 0, length, settings)
    routed = model.family == "deepseek_v4" or model.dense_layers < model.layers or model.mtp_loss_weight
    return Message(
        "precision.fp8_share" if vocabulary else "precision.fp8_share_at_most",
        share=share,
        rest=Message("precision.rest_mixture" if routed else "precision.rest_dense"),
    )


def _layers(model: Model, settings: Mapping[str, Any], length: int) -> Iterator[_Product]:
    if model.family == "deepseek_v4":
        for kind in _v4_layer_types(model, settings):
            yield from _v4_attention(model, {**_V4, **settings}, kind, length)
            yield from _mixture(model, shared=1)
        return
    for layer in range(model.layers):
        yield from (
            _grouped_attention(model, settings, length) if model.dense else _latent_attention(model, length)
        )
        if layer < model.dense_layers:
            yield from _feed_forward(model.hidden_size, model.intermediate_size)
        else:
            yield from _mixture(model, model.shared_experts)


def _linear(inputs: int, outputs: int) -> _Product:
    """A linear layer that the trainer converts if its sizes allow it."""
    return _Product(inputs * outputs, fp8=inputs % TILE == 0 and outputs % TILE == 0)


def _feed_forward(hidden: int, width: int) -> list[_Product]:
    return 3 * [_linear(hidden, width)]


def _mixture(model: Model, shared: int) -> Iterator[_Product]:
    hidden, width = model.hidden_size, model.moe_intermediate_size
    yield _Product(hidden * model.routed_experts)
    yield _Product(3 * hidden * width * model.experts_per_token)
    yield from _feed_forward(hidden, width * shared)


def _grouped_attention(model: Model, settings: Mapping[str, Any], length: int) -> Iterator[_Product]:
    hidden, heads = model.hidden_size, model.attention_heads
    size = head_size(model, settings)
    yield from 2 * [_linear(hidden, heads * size)]
    yield from 2 * [_linear(hidden, (settings.get("num_key_value_heads") or heads) * size)]
    yield _Product(heads * 2 * size * length / 2)


def _latent_attention(model: Model, length: int) -> Iterator[_Product]:
    hidden, heads, rank = model.hidden_size, model.attention_heads, model.q_lora_rank
    query = model.qk_nope_head_dim + model.qk_rope_head_dim
    if rank:
        yield _linear(hidden, rank)
    yield _linear(rank or hidden, heads * query)
    yield _linear(hidden, model.kv_lora_rank + model.qk_rope_head_dim)
    yield _linear(model.kv_lora_rank, heads * (model.qk_nope_head_dim + model.v_head_dim))
    yield _linear(heads * model.v_head_dim, hidden)
    yield _Product(heads * (query + model.v_head_dim) * length / 2)
    if model.family == "deepseek_v32":
        yield _Product(hidden * model.index_head_dim)
        yield _indexer(model, model.index_heads, model.index_head_dim, keys=length)


def _indexer(model: Model, heads: int, size: int, *, keys: int) -> _Product:
    """Its queries, the weights of its heads, and its scores."""
    return _Product(heads * (model.q_lora_rank * size + model.hidden_size + size * keys / 2))


def _v4_layer_types(model: Model, settings: Mapping[str, Any]) -> list[str]:
    by_rate = {rate: kind for kind, rate in _V4_RATES.items()}
    older = [by_rate.get(rate, "sliding_attention") for rate in settings.get("compress_ratios") or ()]
    default = [_SPARSE if layer > 1 and layer % 2 else _HEAVY for layer in range(model.layers)]
    return list(settings.get("layer_types") or older or default)[: model.layers]


def _v4_attention(model: Model, settings: Mapping[str, Any], kind: str, length: int) -> Iterator[_Product]:
    """Keys outside the sliding window count: transformers masks them only after the product."""
    hidden, heads, size = model.hidden_size, model.attention_heads, settings["head_dim"]
    rates = {**_V4_RATES, **(settings.get("compress_rates") or {})}
    compressed = length // rates[kind] if kind in rates else 0
    yield _linear(hidden, model.q_lora_rank)
    yield _linear(model.q_lora_rank, heads * size)
    yield _linear(hidden, size)
    yield _Product(heads * size * settings["o_lora_rank"])
    yield _linear(settings["o_groups"] * settings["o_lora_rank"], hidden)
    yield _Product(heads * 2 * size * (length + compressed) / 2)
    streams = settings["hc_mult"]  # hyper-connections, around the attention and around the experts
    yield _Product(2 * streams * streams * hidden * (3 + streams))
    if kind == _HEAVY:
        yield _Product(2 * hidden * size)
    elif kind == _SPARSE:
        yield _Product(4 * hidden * (size + settings["index_head_dim"]))
        yield _indexer(model, settings["index_n_heads"], settings["index_head_dim"], keys=compressed)
