"""The settings that a run will really use, after defaults, the DeepSpeed JSON and the model's config.json."""

from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.config.launchers import launcher_of
from ciuic.config.models.fp8_share import fp8_summary
from ciuic.config.models.size import parameter_count, vocabulary_size
from ciuic.config.schedule import course_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message, join


def summary(config: RunConfig) -> Iterator[str]:
    """The lines that `check` prints. A custom script has its own settings, so they only say how it is started."""
    if config.job.command:
        yield launch_line(config.job)
        return
    batch, optimizer, ranks = config.batch, config.optimizer, config.job.world_size
    yield _model(config)
    yield Message("check.precision", dtype=config.precision.dtype)
    if config.precision.dtype == "fp8":
        yield fp8_summary(config.model, vocabulary_size(config), batch.sequence_length)
    offloads = [key for key in ("offload_optimizer", "offload_param") if getattr(config.deepspeed, key)]
    yield join([Message("check.zero_stage", stage=config.deepspeed.zero_stage), *offloads], "comma")
    yield (
        Message(
            "check.batch",
            n=batch.global_batch_size,
            length=batch.sequence_length,
            micro=batch.micro_batch_size,
            steps=batch.accumulation_steps(ranks),
            ranks=ranks,
        )
    )
    yield _length(config)
    yield _optimizer(config)
    yield Message(
        "check.rate" if "lr" in optimizer.model_fields_set else "check.rate_default", rate=optimizer.lr
    )
    yield _schedule(config)


def launch_line(job: Job) -> str:
    """How often and where the command of a custom script is started."""
    directory = job.workdir or Message("launchers.run_directory")
    if job.launch_mode == "rank":
        return Message("launchers.per_rank", ranks=job.ranks_per_node, count=job.nodes, directory=directory)
    code = "launchers.per_node" if job.launch_mode == "node" else "launchers.once"
    how = Message(code, count=job.nodes, directory=directory)
    launcher = launcher_of(job)
    return Message("launchers.with_launcher", how=how, launcher=launcher.name) if launcher else how


def total_steps(config: RunConfig) -> int:
    """Steps of the whole run at the configured batch size."""
    return config.run.steps or -(-config.run.tokens // config.batch.tokens_per_step)


def _model(config: RunConfig) -> str:
    family, size = config.model.family, parameter_count(config)
    if size is None:
        return Message("check.model_uncounted", family=family)
    if size.active == size.total:
        return Message("check.model_dense", family=family, n=size.total)
    return Message("check.model_sparse", family=family, n=size.total, active=size.active)


def _optimizer(config: RunConfig) -> str:
    optimizer = config.optimizer
    name, decay, clipping = optimizer.name, optimizer.weight_decay, optimizer.gradient_clipping
    if name in {"sgd", "adagrad"}:
        momentum = optimizer.beta1 if name == "sgd" else 0.0
        return Message(
            "check.optimizer_momentum", name=name, momentum=momentum, decay=decay, clipping=clipping
        )
    first, second = optimizer.beta1, optimizer.beta2
    return Message("check.optimizer", name=name, first=first, second=second, decay=decay, clipping=clipping)


def _length(config: RunConfig) -> str:
    steps = total_steps(config)
    line = Message("check.length", steps=steps, tokens=steps * config.batch.tokens_per_step)
    return (
        Message("check.length_in_epochs", length=line, epochs=config.run.epochs)
        if config.run.epochs
        else line
    )


def _schedule(config: RunConfig) -> str:
    schedule, course, step = config.schedule, course_of(config), config.batch.tokens_per_step
    warmup = Message(
        "check.warmup_layerwise" if schedule.layerwise else "check.warmup",
        shape=schedule.warmup_type,
        n=-(-course.warmup // step),
    )
    if not course.warmup:
        warmup = Message("check.no_warmup")
    last = course.rate(course.layers, total_steps(config) * step)
    return Message("check.schedule", kind=schedule.kind, warmup=warmup, rate=last)
