"""Names that other trainers have for our settings, so that an unknown key is answered with the right one."""

from collections.abc import Mapping

_NAMES: Mapping[str, tuple[str, ...]] = {
    "run.steps": ("max_steps", "train_steps", "train_iters", "num_steps"),
    "run.epochs": ("num_train_epochs", "num_epochs", "max_epochs"),
    "run.root": ("output_dir",),
    "job.time_limit_min": ("time", "time_limit"),
    "job.ranks_per_node": ("nproc_per_node",),
    "model.init_from": ("model_name_or_path", "model_name", "base_model"),
    "batch.global_batch_size": ("batch_size", "train_batch_size", "gradient_accumulation_steps", "accumulation_steps"),
    "batch.micro_batch_size": ("per_device_train_batch_size", "train_micro_batch_size_per_gpu"),
    "batch.sequence_length": ("max_length", "max_seq_length", "seq_length", "seq_len", "cutoff_len"),
    "optimizer.name": ("optim",),
    "optimizer.lr": ("learning_rate",),
    "optimizer.beta1": ("betas", "adam_beta1", "momentum"),
    "optimizer.beta2": ("adam_beta2",),
    "optimizer.eps": ("adam_epsilon",),
    "optimizer.gradient_clipping": ("max_grad_norm", "clip_grad"),
    "schedule.kind": ("lr_scheduler_type", "lr_scheduler"),
    "schedule.warmup": ("warmup_steps", "warmup_num_steps", "num_warmup_steps", "warmup_ratio"),
    "schedule.floor_ratio": ("min_lr", "min_lr_ratio"),
    "precision.dtype": ("bf16", "fp16", "torch_dtype", "mixed_precision"),
    "memory.recompute": ("gradient_checkpointing", "activation_checkpointing"),
    "checkpoint.interval_steps": ("save_steps", "save_interval"),
    "data.evaluate_interval_steps": ("eval_steps", "eval_interval"),
}  # fmt: skip
SETTING_FOR: Mapping[str, str] = {name: setting for setting, names in _NAMES.items() for name in names}
