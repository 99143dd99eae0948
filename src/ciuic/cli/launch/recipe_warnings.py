"""Likely mistakes in a valid recipe. Only warnings: compute nodes may have files that this machine lacks."""

import os
import shutil
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from ciuic.cli.launch.command_warnings import command_warnings
from ciuic.cli.launch.gpu_warnings import gpu_warnings
from ciuic.cli.launch.summary import total_steps
from ciuic.config import RunConfig
from ciuic.config.launchers import CONTAINERS
from ciuic.config.models.notes import model_warnings
from ciuic.config.recipe.expansion import script_start
from ciuic.config.schedule import course_of
from ciuic.config.sections.job import Job
from ciuic.config.variables import node_specific, referenced
from ciuic.messages import Message
from ciuic.slurm.submission.container_checks import container_doubts
from ciuic.slurm.submission.dropped_variables import dropped_variable_warnings
from ciuic.system.errors import located, warning
from ciuic.system.installation import TRAINER_MODULES, missing_extra


def doubts(config: RunConfig) -> Iterator[str]:
    """A sentence for each, for `check` and `submit`."""
    job, interval, steps = config.job, config.checkpoint.interval_steps, config.run.steps
    yield from missing_files(job)
    yield from command_warnings(job)
    yield from (warning(located(setting, text)) for setting, text in container_doubts(job))
    if not job.command and (missing := missing_in_job(job, *TRAINER_MODULES)):
        yield warning(missing)
    if (config.metadata.bucket[0] or config.data.stored) and (missing := missing_in_job(job, "obstore")):
        yield warning(missing)
    for name in job.export:
        if name not in os.environ:
            yield warning(located("job.export", Message("check.export_unset", name=name)))
    yield from dropped_variable_warnings(job, os.environ)
    yield from gpu_warnings(config)
    if not job.command and not config.checkpoint.interval_minutes and interval > steps > 0:
        yield warning(
            located("checkpoint.interval_steps", Message("check.interval_too_long", n=interval, steps=steps))
        )
    yield from _unexpanded(job)
    if not job.command:
        yield from _learning_rate(config)
        yield from model_warnings(config)


def missing_in_job(job: Job, *modules: str) -> str:
    """The message for an extra that the workers will lack; empty for an image, which has its own packages."""
    search = job.environment_on(os.environ).get("PYTHONPATH", "").split(os.pathsep)
    return "" if job.image else missing_extra(*modules, search=[folder for folder in search if folder])


def _learning_rate(config: RunConfig) -> Iterator[str]:
    if not config.schedule.deepspeed_timing:
        return
    # A scheduler from somebody else's JSON has step counts that were chosen for their run.
    course, steps, step = course_of(config), total_steps(config), config.batch.tokens_per_step
    if course.warmup >= steps * step:
        yield warning(
            located(
                "schedule.warmup", Message("check.warmup_unfinished", n=course.warmup // step, steps=steps)
            )
        )
    elif course.end <= (steps - 1) * step and config.schedule.kind in {"linear", "cosine"}:
        yield warning(
            located(
                "schedule.length", Message("check.schedule_ends_early", n=course.end // step, steps=steps)
            )
        )


def _unexpanded(job: Job) -> Iterator[str]:
    for name in job.undefined_on(os.environ):
        if not node_specific(name):
            yield warning(located("job.environment", Message("check.variable_unset", name=name)))
    words = job.command if job.expand_variables and script_start(job.command) == len(job.command) else []
    for name in dict.fromkeys(filter(str.isupper, referenced(" ".join(words)))):
        yield warning(located("job.command", Message("check.command_literal", name=name)))
    for name in dict.fromkeys(referenced(" ".join(job.sbatch.values()))):
        yield warning(located("job.sbatch", Message("check.sbatch_literal", name=name)))


def missing_files(job: Job) -> Iterator[str]:
    """A sentence for each program or script of the command that this machine has not."""
    if not job.command or job.image or job.script:
        return
    program, *arguments = job.command
    if not job.setup and not program_exists(job):
        yield warning(located("job.command", Message("check.program_missing", program=program)))
    in_container = any(Path(word).name in CONTAINERS for word in job.command)
    for word in [] if in_container else arguments:
        if (
            word.endswith((".py", ".sh"))
            and not {" ", "="} & set(word)
            and not Path(job.workdir, word).exists()
        ):
            code = "launchers.script_missing" if job.workdir else "check.script_missing"
            yield warning(located("job.command", Message(code, path=word)))
    search = job.environment_on(os.environ).get("PYTHONPATH", "").split(os.pathsep)
    if not job.workdir and not any(Path(folder).resolve() == Path.cwd() for folder in search if folder):
        for name in local_modules(job.command):
            yield warning(located("job.command", Message("check.module_not_on_path", name=name)))


def program_exists(job: Job) -> bool:
    """Whether this machine has the first word of the command."""
    program = job.command[0]
    path = job.environment_on(os.environ).get("PATH")
    return bool(shutil.which(Path(job.workdir, program).absolute() if "/" in program else program, path=path))


def local_modules(command: Sequence[str]) -> list[str]:
    """The modules or packages of the working directory that a command starts with `-m`."""
    names = (name.partition(".")[0] for option, name in pairwise(command) if option == "-m")
    return [
        name
        for name in names
        if name.isidentifier() and (Path(name).is_dir() or Path(f"{name}.py").is_file())
    ]
