"""Every key of DeepSpeed's JSON, and what becomes of it. Kept equal to the installed DeepSpeed by a test.

DeepSpeed itself ignores a top-level key that it does not know: a misspelt one would silently do nothing.
"""

import difflib
from collections.abc import Iterable, Mapping
from typing import Any

from ciuic.messages import Message, join

AUTO = "auto"  # the Hugging Face Trainer fills these in from its arguments, we from the recipe
# Top-level keys whose value becomes that of a key of ours (src/ciuic/config/deepspeed_json/apply.py).
OWNED: Mapping[str, str] = {
    "train_batch_size": "batch.global_batch_size",
    "train_micro_batch_size_per_gpu": "batch.micro_batch_size",
    "gradient_accumulation_steps": "batch",
    "gradient_clipping": "optimizer.gradient_clipping",
}
# Tables that are read into our sections as well.
TAKEN: frozenset[str] = frozenset({"optimizer", "fp16", "bf16", "bfloat16", "fp8"})
# Keys that never reach DeepSpeed, with the setting that replaces each.
REPLACED: Mapping[str, str] = {
    "activation_checkpointing": "[memory] recompute",
    "checkpoint": "[checkpoint]",
    "comet": "[trackers]",
    "comms_logger": "[profile]",
    "compile": "[model] compile_layers",
    "dataloader_drop_last": "[data]",
    "datastates_ckpt": "[checkpoint]",
    "scheduler": "[schedule]",
    "seed": "[run] seed",
    "tensorboard": "[trackers]",
    "torch_autocast": "[precision]",
    "wandb": "[trackers]",
}
# The same without a replacement, with the code of the reason.
_DROPPED: Mapping[str, str] = {
    "autotuning": "deepspeed.autotuning",
    "csv_monitor": "deepspeed.csv_monitor",
    "gradient_predivide_factor": "deepspeed.gradient_scaling",
    "hybrid_engine": "deepspeed.generation",
    "managed_gradient_accumulation": "deepspeed.gradient_scaling",
    "pipeline": "deepspeed.pipeline",
    "prescale_gradients": "deepspeed.gradient_scaling",
}
# Training without these would not be what the file asks for.
UNSUPPORTED: Mapping[str, str] = {
    "data_efficiency": "deepspeed.data_efficiency",
    "gradient_allreduce_op": "deepspeed.gradients_averaged",
    **dict.fromkeys(("hifloat8", "low_precision", "quantization"), "deepspeed.quantization"),
    "sequence_parallel_size": "deepspeed.sequence_parallel",
    "tensor_parallel": "deepspeed.tensor_parallel",
    "weight_quantization": "deepspeed.inference",
    "zero_optimization.reflow": "deepspeed.delayed_updates",
    "zero_optimization.zenflow": "deepspeed.delayed_updates",
}
NOT_PASSED = frozenset({*REPLACED, *_DROPPED, *UNSUPPORTED})
# Keys of older versions, which DeepSpeed refuses today.
REMOVED: frozenset[str] = frozenset(
    {
        "amp",
        "compression_training",
        "curriculum_learning",
        "eigenvalue",
        "elasticity",
        "graph_harvesting",
        "nebula",
        "progressive_layer_drop",
        "quantize_training",
        "sparse_attention",
        "sparse_gradients",
    }
)
# What DeepSpeed reads and we pass on.
PASSED: frozenset[str] = frozenset(
    {
        "aio",
        "communication_data_type",
        "data_types",
        "disable_allgather",
        "disable_python_gc",
        "dump_state",
        "expert_parallel",
        "flops_profiler",
        "log_level",
        "memory_breakdown",
        "seq_parallel_communication_data_type",
        "steps_per_print",
        "timers",
        "use_data_before_expert_parallelism",
        "wall_clock_breakdown",
        "zero_allow_untested_optimizer",
        "zero_force_ds_cpu_optimizer",
        "zero_optimization",
    }
)
FP16: frozenset[str] = frozenset(
    {
        "auto_cast",
        "consecutive_hysteresis",
        "enabled",
        "fp16_master_weights_and_grads",
        "hysteresis",
        "initial_scale_power",
        "loss_scale",
        "loss_scale_window",
        "min_loss_scale",
    }
)
BF16: frozenset[str] = frozenset(
    {
        "bf16_master_weights_and_grads",
        "bf16_optimizer_states",
        "check_grad_overflow",
        "enabled",
        "immediate_grad_update",
    }
)
# Ours: DeepSpeed has no such table.
FP8: frozenset[str] = frozenset({"enabled", "format"})
ZERO: frozenset[str] = frozenset(
    {
        "allgather_bucket_size",
        "allgather_partitions",
        "allgather_sequential",
        "compute_grad_norm",
        "contiguous_gradients",
        "cpu_offload",
        "cpu_offload_param",
        "cpu_offload_use_pin_memory",
        "elastic_checkpoint",
        "enable_sanity_checks",
        "gather_16bit_weights_on_model_save",
        "ignore_unused_parameters",
        "leaf_module",
        "legacy_stage1",
        "load_from_fp32_weights",
        "log_trace_cache_warnings",
        "max_live_parameters",
        "max_reuse_distance",
        "memory_efficient_linear",
        "model_persistence_threshold",
        "module_granularity_threshold",
        "offload_optimizer",
        "offload_param",
        "overlap_comm",
        "override_module_apply",
        "param_persistence_threshold",
        "parameter_alignment",
        "pipeline_loading_checkpoint",
        "prefetch_bucket_size",
        "reduce_bucket_size",
        "reduce_scatter",
        "reflow",
        "retain_gpu_grad_partition_until_step",
        "round_robin_gradients",
        "save_muon_momentum_buffer_in_memory",
        "stage",
        "stage3_allgather_sequential",
        "stage3_gather_16bit_weights_on_model_save",
        "stage3_gather_fp16_weights_on_model_save",
        "stage3_max_live_parameters",
        "stage3_max_reuse_distance",
        "stage3_model_persistence_threshold",
        "stage3_module_granularity_threshold",
        "stage3_param_persistence_threshold",
        "stage3_prefetch_bucket_size",
        "stage3_use_all_reduce_for_fetch_params",
        "sub_group_size",
        "use_all_reduce_for_fetch_params",
        "use_multi_rank_bucket_allreduce",
        "zenflow",
        "zero_hpz_partition_size",
        "zero_quantized_gradients",
        "zero_quantized_nontrainable_weights",
        "zero_quantized_weights",
    }
)
OPTIMIZER: frozenset[str] = frozenset({"type", "params"})
OFFLOAD_OPTIMIZER: frozenset[str] = frozenset(
    {
        "buffer_count",
        "cpuadam_cores_perc",
        "device",
        "fast_init",
        "nvme_path",
        "pin_memory",
        "pipeline_read",
        "pipeline_write",
        "ratio",
        "super_offload",
    }
)
OFFLOAD_PARAM: frozenset[str] = frozenset(
    {"buffer_count", "buffer_size", "device", "max_in_cpu", "nvme_path", "pin_memory"}
)
FLOPS: frozenset[str] = frozenset(
    {
        "detailed",
        "enabled",
        "module_depth",
        "output_file",
        "profile_step",
        "recompute_fwd_factor",
        "top_modules",
    }
)
TABLES: Mapping[str, frozenset[str]] = {
    "data_types": frozenset({"grad_accum_dtype", "keep_in_fp32_modules"}),
    "flops_profiler": FLOPS,
    "timers": frozenset({"throughput"}),
    "zero_optimization": ZERO,
    "zero_optimization.offload_optimizer": OFFLOAD_OPTIMIZER,
    "zero_optimization.offload_param": OFFLOAD_PARAM,
    "fp16": FP16,
    "bf16": BF16,
    "bfloat16": BF16,
    "fp8": FP8,
    "optimizer": OPTIMIZER,
}
KNOWN: frozenset[str] = frozenset({*OWNED, *TAKEN, *PASSED})
# Values that leave a feature off, although they are not false.
_NEUTRAL: Mapping[str, object] = {
    "gradient_predivide_factor": 1,
    "gradient_allreduce_op": "mean",
    "sequence_parallel_size": 1,
}


def asked_for(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The settings without those of features that are not used here and that they do not switch on either."""
    unused = {*NOT_PASSED, *REMOVED}
    return {key: value for key, value in settings.items() if key not in unused or _switches_on(key, value)}


def _switches_on(key: str, value: Any) -> bool:
    if not isinstance(value, dict):
        return bool(value) and value not in (AUTO, _NEUTRAL.get(key))
    if key == "tensor_parallel" and value.get("autotp_size") in (0, 1):
        return False
    if key == "compile" and value.get("disable") is False:
        return True
    if "enabled" in value:
        return _switches_on(key, value["enabled"])
    return any(_switches_on(*item) for item in value.items())


def why_not_passed(key: str) -> str:
    """The replacement for a key without effect, or why it has none."""
    return (
        Message("deepspeed.use_instead", place=REPLACED[key]) if key in REPLACED else Message(_DROPPED[key])
    )


def unknown_key(key: str, known: Iterable[str]) -> str:
    """The message for an unknown key, with a similar one if there is any."""
    close = difflib.get_close_matches(key, sorted(known), n=1)
    return join(
        [Message("validation.extra_forbidden"), *(Message("config.did_you_mean", key=name) for name in close)]
    )
