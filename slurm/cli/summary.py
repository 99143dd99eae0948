"""The settings that a run will really use, after defaults, the DeepSpeed JSON and the model's config.json."""

from collections.abc import Iterator

from contract.config import RunConfig
from contract.models.size import parameter_count
from contract.schedule import course_of


def summary(config: RunConfig) -> Iterator[str]:
    """The lines that `check` prints. None for a custom script, which has its own settings."""
    if config.job.command:
        return
    batch, optimizer, ranks = config.batch, config.optimizer, config.job.world_size
    yield _model(config)
    yield f"precision: {config.precision.dtype}"
    offloads = [key for key in ("offload_optimizer", "offload_param") if getattr(config.deepspeed, key)]
    yield ", ".join([f"ZeRO stage: {config.deepspeed.zero_stage}", *offloads])
    yield (
        f"batch: {batch.global_batch_size} sequences of {batch.sequence_length} tokens "
        f"(micro-batch {batch.micro_batch_size} × accumulation {batch.accumulation_steps(ranks)} × ranks {ranks})"
    )
    yield _length(config)
    yield (
        f"optimizer: {optimizer.name}, betas {optimizer.beta1:g} and {optimizer.beta2:g}, "
        f"weight decay {optimizer.weight_decay:g}, gradient clipping {optimizer.gradient_clipping:g}"
    )
    yield f"learning rate: {optimizer.lr:g}" + ("" if "lr" in optimizer.model_fields_set else " (default)")
    yield _schedule(config)


def total_steps(config: RunConfig) -> int:
    """Steps of the whole run at the configured batch size."""
    return config.run.steps or -(-config.run.tokens // config.batch.tokens_per_step)


def _model(config: RunConfig) -> str:
    family, size = config.model.family, parameter_count(config)
    if size is None:
        return f"model: {family}, parameters are counted when training starts"
    if size.active == size.total:
        return f"model: {family}, {size.total:,} parameters"
    return f"model: {family}, {size.total:,} parameters ({size.active:,} active per token)"


def _length(config: RunConfig) -> str:
    steps = total_steps(config)
    line = f"length: {steps:,} steps, {steps * config.batch.tokens_per_step:,} tokens"
    return f"{line} (epochs: {config.run.epochs:g})" if config.run.epochs else line


def _schedule(config: RunConfig) -> str:
    schedule, course, step = config.schedule, course_of(config), config.batch.tokens_per_step
    warmup = f"{schedule.warmup_type} warm-up over {-(-course.warmup // step):,} steps"
    if not course.warmup:
        warmup = "no warm-up"
    elif schedule.layerwise:
        warmup += " (layer-wise)"
    last = course.rate(course.layers, total_steps(config) * step)
    return f"schedule: {schedule.kind}, {warmup}, final rate {last:.3g}"
