"""Builds the model from the configuration with transformers' classes."""

import hashlib
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from huggingface_hub.errors import StrictDataclassError
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, AutoModelForCausalLM

from ciuic.config.models.settings import DENSE_FAMILIES, for_training
from ciuic.config.sections.model import Model
from ciuic.trainer.modeling.hf_weights import Published
from ciuic.trainer.modeling.sparse_indexer import INDEXED
from ciuic.trainer.modeling.weight_init import threaded
from ciuic.trainer.modeling.zero3_init import Division
from ciuic.trainer.runtime.errors import ConfigError

EXPERTS = "grouped_mm"  # one product over all experts; "eager" asks the device for each expert's tokens
ROUTER_BIAS = "e_score_correction_bias"
_REJECTED = (StrictDataclassError, ValueError, TypeError, KeyError)  # how transformers refuses a setting


def config_class(model_type: str) -> Any:
    """The class of configurations of this type in transformers, which imports it on first use."""
    return CONFIG_MAPPING[model_type]


def model_class(model_type: str, *, ahead: bool = False) -> Any:
    """The class of networks of this type in transformers; `ahead`: with the layer that predicts one token further."""
    if ahead:
        from ciuic.trainer.modeling.mtp import AheadDeepseekV3

        return AheadDeepseekV3
    return MODEL_FOR_CAUSAL_LM_MAPPING[config_class(model_type)]


def implementations(model_type: str) -> dict[str, str]:
    """How transformers is to compute experts and attention of networks of this type."""
    if model_type in DENSE_FAMILIES:
        return {}
    chosen = {"experts_implementation": EXPERTS}
    return chosen | {"attn_implementation": INDEXED} if model_type == "deepseek_v32" else chosen


def predicts_ahead(config: Any) -> bool:
    """Whether a network of this configuration has the layer that predicts one token further."""
    return config.model_type == "deepseek_v3" and bool(getattr(config, "num_mtp_layers", 0))


def started_architecture(
    settings: Mapping[str, Any], shape: Model, *, vocab_size: int, sequence_length: int
) -> Any:
    """The configuration of transformers for a run that starts from weights with this config.json.

    Raises:
        ConfigError: transformers cannot build this model, or the data does not fit it.
    """
    plain = for_training(settings)
    try:
        config = config_class(plain["model_type"]).from_dict(plain)
    except _REJECTED as error:
        raise _rejected(error) from error
    if config.vocab_size < vocab_size:
        raise ConfigError(
            f"[model] vocab_size: the config.json knows {config.vocab_size} tokens, the prepared data uses {vocab_size}"
        )
    if config.max_position_embeddings < sequence_length:
        raise ConfigError(
            f"[batch] sequence_length: {sequence_length}, the weights were made for {config.max_position_embeddings}"
        )
    config.use_cache = False
    if config.model_type == "deepseek_v3":
        config.num_mtp_layers = int(shape.mtp_loss_weight > 0)
    if config.model_type == "deepseek_v32":
        config.index_topk = shape.index_topk
    return config


def architecture(shape: Model, *, vocab_size: int, sequence_length: int) -> Any:
    """The configuration of transformers for this shape.

    Raises:
        ConfigError: the data has more tokens than the embedding would have rows.
    """
    if shape.vocab_size and shape.vocab_size < vocab_size:
        raise ConfigError(
            f"[model] vocab_size: {shape.vocab_size}, the prepared data uses {vocab_size} tokens"
        )
    grouped = shape.expert_groups > 1
    own: dict[str, Any] = {"n_group": shape.expert_groups, "topk_group": shape.groups_per_token}
    if shape.family == "deepseek_v3":
        own["num_mtp_layers"] = int(shape.mtp_loss_weight > 0)
    elif shape.family == "deepseek_v32":
        own |= {
            "index_topk": shape.index_topk,
            "index_n_heads": shape.index_heads,
            "index_head_dim": shape.index_head_dim,
        }
    else:
        own = {"topk_method": "group_limited_greedy", **own} if grouped else {"topk_method": "greedy"}
    return config_class(shape.family)(
        vocab_size=shape.vocab_size or vocab_size,
        hidden_size=shape.hidden_size,
        intermediate_size=shape.intermediate_size,
        moe_intermediate_size=shape.moe_intermediate_size,
        num_hidden_layers=shape.layers,
        first_k_dense_replace=shape.dense_layers,
        num_attention_heads=shape.attention_heads,
        num_key_value_heads=shape.attention_heads,
        q_lora_rank=shape.q_lora_rank or None,
        kv_lora_rank=shape.kv_lora_rank,
        qk_nope_head_dim=shape.qk_nope_head_dim,
        qk_rope_head_dim=shape.qk_rope_head_dim,
        v_head_dim=shape.v_head_dim,
        n_routed_experts=shape.routed_experts,
        n_shared_experts=shape.shared_experts,
        num_experts_per_tok=shape.experts_per_token,
        routed_scaling_factor=shape.routed_scaling_factor,
        initializer_range=shape.initializer_range,
        max_position_embeddings=sequence_length,
        use_cache=False,
        **own,
    )


def build_model(
    config: Any,
    *,
    seed: int,
    divided: Mapping[str, Any] | None = None,
    filled: bool = True,
    published: Published | None = None,
    built: Callable[[], None] = lambda: None,
) -> torch.nn.Module:
    """The network, with the same weights on every rank: each depends on the seed and its own name alone.

    Not `filled`, its weights are whatever the memory held: for a checkpoint that has them all. A processor makes some
    two hundred million random numbers a second, so those of a large network would hold up each start by minutes.
    `published`: weights to take instead of random ones, where it has them. Under ZeRO 3 each rank reads its part.
    `built` is called after each module: that is the progress of a start that takes long.
    In float32. With `divided`, DeepSpeed's JSON under ZeRO 3, every rank keeps its part of each weight alone, in the
    format of the run: no rank ever has more of the whole than one module's own parameters. All ranks must call it then.
    """
    model = _skeleton(config)
    tied = model.lm_head if config.tie_word_embeddings else None
    if published is not None:
        published.check(model)
    division = Division(model, divided) if divided is not None else None
    draws = filled and (division is None or division.leads)
    with torch.no_grad(), threaded(), nullcontext() if division is None else division.batch():
        for name, module in model.named_modules():
            if module is tied:  # gets the embedding's weight below
                continue
            torch.default_generator.manual_seed(_seed(seed, name))
            module.to_empty(device="cpu", recurse=False) if division is None else division.open(module)
            taken = _taken(name, module, published)
            for parameter in module.parameters(recurse=False) if not draws else taken.values():
                parameter._is_hf_initialized = True  # noqa: SLF001 - transformers' own word for it
            model._initialize_weights(module)  # noqa: SLF001 - as transformers itself, module by module
            if hasattr(module, "tid2eid"):
                torch.default_generator.manual_seed(_seed(seed, name))  # whatever was drawn before, or not
                _spread(module)
            readers = {}
            for full, value in taken.items():
                is_weight = isinstance(value, torch.nn.Parameter)
                if published is None or (is_weight and not filled):
                    continue
                if is_weight and division is not None:
                    readers[value] = partial(published.fill, full)
                else:
                    published.fill(full, value)
            if division is not None:
                division.close(module, readers)
            built()
    model.tie_weights()
    torch.manual_seed(seed)
    found: torch.nn.Module = model.train()
    return found


def _skeleton(config: Any) -> Any:
    """The network without memory: names and shapes. Always float32; DeepSpeed casts it to the run's precision."""
    try:
        with torch.device("meta"):
            if not predicts_ahead(config):
                return AutoModelForCausalLM.from_config(
                    config, dtype=torch.float32, trust_remote_code=False, **implementations(config.model_type)
                )
            config.dtype = torch.float32
            model = model_class(config.model_type, ahead=True)(config)  # no Auto class knows ours
            model.set_experts_implementation(EXPERTS)
            return model.float()
    except _REJECTED as error:
        raise _rejected(error) from error


def _rejected(error: Exception) -> ConfigError:
    return ConfigError(
        f"[model] transformers rejects the model's configuration: {type(error).__name__}: {error}"
    )


def _seed(seed: int, name: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{seed} {name}".encode()).digest()[:7])


def _taken(name: str, module: torch.nn.Module, published: Published | None) -> dict[str, torch.Tensor]:
    """The module's own weights and buffers that are published, by their names in the network."""
    if published is None:
        return {}
    own = {**dict(module.named_parameters(recurse=False)), **dict(module.named_buffers(recurse=False))}
    named = {f"{name}.{key}": value for key, value in own.items()}
    return {full: value for full, value in named.items() if published.has(full)}


def _spread(router: Any) -> None:
    """Experts for each token of a router that looks them up (V4's first ones): different ones, by chance.

    transformers leaves all at 0.
    """
    tokens, chosen = router.tid2eid.shape
    router.tid2eid.copy_(torch.rand(tokens, router.num_experts).topk(chosen, dim=-1).indices)


def fingerprint(model: torch.nn.Module) -> str:
    """Names and shapes in the optimizer's order; a checkpoint with another one cannot be loaded into this model."""
    named = sorted(model.named_parameters())
    # ZeRO-3 keeps the whole shape aside: a divided parameter's own is empty.
    return ";".join(
        f"{name}{tuple(getattr(parameter, 'ds_shape', parameter.shape))}" for name, parameter in named
    )


def check_router_bias(model: torch.nn.Module) -> None:
    """The router's bias must have stayed float32: its small updates would be lost to rounding in bfloat16."""
    wrong = {
        name: b.dtype for name, b in model.named_buffers() if ROUTER_BIAS in name and b.dtype != torch.float32
    }
    if wrong:
        raise ConfigError(f"this DeepSpeed has cast the router bias to a lower precision: {wrong}")
