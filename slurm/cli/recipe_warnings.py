"""What in a sound recipe is probably not meant. Told and not refused: nodes may have files that this machine has not."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from contract.config import RunConfig
from contract.config.conversations import long_record_warnings
from contract.config.recipe.expansion import script_start
from contract.config.sections.job import Job
from contract.models.notes import model_warnings
from contract.schedule import course_of
from contract.variables import node_specific, referenced
from slurm.cli.summary import total_steps


def doubts(config: RunConfig) -> Iterator[str]:
    """A sentence for each, for `check` and `submit`."""
    job, interval, steps = config.job, config.checkpoint.interval_steps, config.run.steps
    yield from missing_files(job)
    for name in job.export:
        if name not in os.environ:
            yield f"warning: job.export: {name} is not set here, so workers will not have it"
    if not job.command and not config.checkpoint.interval_minutes and interval > steps > 0:
        yield f"warning: checkpoint.interval_steps: {interval} is more than the run's {steps} steps; a failure loses all of them"
    yield from _unexpanded(job)
    if not job.command:
        yield from _learning_rate(config)
        yield from model_warnings(config)
        yield from long_record_warnings(config.data, config.batch.sequence_length)


def _learning_rate(config: RunConfig) -> Iterator[str]:
    if config.model.init_from and "lr" not in config.optimizer.model_fields_set:
        yield (
            f"warning: optimizer.lr: not set, and the default learning rate of {config.optimizer.lr:g} is meant for "
            "a tiny model trained from scratch; fine-tuning usually needs 1e-5 to 1e-4"
        )
    if not config.schedule.deepspeed_timing:
        return
    # A scheduler from somebody else's JSON has step counts that were chosen for their run.
    course, steps, step = course_of(config), total_steps(config), config.batch.tokens_per_step
    if course.warmup >= steps * step:
        yield f"warning: schedule.warmup: the warm-up of {course.warmup // step} steps does not end within the run's {steps} steps"
    elif course.end <= (steps - 1) * step and config.schedule.kind in {"linear", "cosine"}:
        yield f"warning: schedule.length: the learning rate is at its minimum after {course.end // step} of {steps} steps"


def _unexpanded(job: Job) -> Iterator[str]:
    for name in job.undefined_on(os.environ):
        if not node_specific(name):
            yield f"warning: job.environment: {name} is not set here; unless the node sets it, it is not expanded"
    words = job.command if job.expand_variables and script_start(job.command) == len(job.command) else []
    for name in dict.fromkeys(filter(str.isupper, referenced(" ".join(words)))):
        yield f"warning: job.command: ${name} is passed literally; use `bash -c` to expand it on the node"
    for name in dict.fromkeys(referenced(" ".join(job.sbatch.values()))):
        yield f"warning: job.sbatch: ${name} is passed literally, as in an #SBATCH line"


def missing_files(job: Job) -> Iterator[str]:
    """A sentence for each program or script of the command that this machine has not."""
    if job.command and not job.image:
        program, *arguments = job.command
        if not shutil.which(program, path=job.environment_on(os.environ).get("PATH")):
            yield f"warning: job.command: {program} is no program on this machine; workers that lack it too cannot start"
        for word in arguments:
            if word.endswith((".py", ".sh")) and not {" ", "="} & set(word) and not Path(word).exists():
                yield f"warning: job.command: {word} was not found; give its path from here"
