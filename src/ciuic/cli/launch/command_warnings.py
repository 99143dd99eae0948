"""Likely mistakes in the settings of a custom command, and sbatch options that collide with settings."""

import difflib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from ciuic.config import ConfigError, Problem, RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.launch_problems import launcher_problems
from ciuic.config.launchers import launcher_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message, join
from ciuic.slurm.sbatch.commands import command_lines
from ciuic.system.errors import located, warning
from ciuic.system.secrets import conceal_words
from ciuic_hook.shared.programs import PROGRAMS, describe, settings_in

_TRAINER_TOOLS = frozenset({"trl", "swift", "llamafactory-cli"})
_PROMPT = re.compile(
    r"\bread\s+(?:-\w+\s+(?:\d+\s+)?)*-\w*p\s"
)  # at the end of input it fails without a word
_FRAMEWORK = re.compile(r"\b(?:Trainer|\w+Trainer|ciuic_progress)\b")
_SAVING_LIBRARY = re.compile(rf"{_FRAMEWORK.pattern}|\b(?:accelerate|deepspeed|distributed\.checkpoint)\b")
_SETTING_OF = {
    "time": "time_limit_min",
    "exclude": "exclude",
    "partition": "partition",
    "account": "account",
    "qos": "qos",
    "cpus-per-task": "cpus_per_node",
    "gpus-per-node": "gpus_per_node",
}


def command_warnings(job: Job) -> Iterator[str]:
    """For `check`, `submit` and `run`."""
    found = [text for text, _ in launcher_problems(job)]
    if not job.inherit_environment and conceal_words([*job.command, *job.setup], os.environ)[1]:
        found.append(located("job.command", Message("launchers.secret_stored")))
    if job.workdir and job.expand_variables:
        homes = [word for word in job.command[1:] if word.startswith("~/") or "=~/" in word]
        found += [located("job.command", Message("launchers.home_literal", word=word)) for word in homes]
    if executor_of(job).scheduler and not job.script:
        found += _sbatch_collisions(job)
    prompts = (number for number, line in command_lines(_shell_script(job)) if _PROMPT.search(line))
    found += [Message("launchers.prompt", line=number) for number in prompts]
    return map(warning, [*found, *_line_endings(job)])


def _line_endings(job: Job) -> Iterator[str]:
    """Python itself accepts those of Windows."""
    name = script if (script := _script_of(job)).endswith(".sh") else "".join(job.command[:1])
    with suppress(OSError):
        if not job.script and (path := Path(job.workdir, name)).is_file():
            with path.open("rb") as file:
                first = file.readline(256)
            if first.endswith(b"\r\n"):
                yield Message("launchers.windows_line_endings", path=name)


def resume_warnings(config: RunConfig) -> Iterator[str]:
    """For `check`, which cannot know whether the program uses a framework that the start-up hook resumes."""
    if not config.job.script:
        yield from _resume_warnings(config, config.job.command)


def _resume_warnings(config: RunConfig, words: Sequence[str]) -> Iterator[str]:
    job, checkpoint = config.job, config.checkpoint
    if not job.command or checkpoint.resume == "self" or (checkpoint.resume_args and checkpoint.foreign_glob):
        return
    settings = settings_in(words)
    known = (item for item in PROGRAMS if item.on_command_line and settings.keys() & item.signs)
    found = (describe(item, settings.get, job.workdir or "/") for item in known)
    if any(item.resumes or (item.folder and checkpoint.resume_args) for item in found):
        return
    launcher = launcher_of(job)
    if config.monitor.hook and launcher and launcher.name in _TRAINER_TOOLS:
        return
    unless = "launchers.unless_saves_seen" if checkpoint.resume_args else "launchers.unless_framework"
    who = Message(unless if config.monitor.hook else "launchers.without_hook")
    if checkpoint.resume_args:
        yield warning(located("checkpoint", Message("launchers.no_pattern", condition=who)))
    elif checkpoint.without_resume == "stop":
        yield warning(located("checkpoint", Message("launchers.no_resume_stop", condition=who)))
    else:
        yield warning(located("checkpoint", Message("launchers.no_resume_restart", condition=who)))


def restart_warnings(config: RunConfig) -> Iterator[str]:
    """For a submission: that a failure would stop the run, unless its scripts show a way to resume."""
    job = config.job
    lines = (line for _, line in command_lines(_shell_script(job)))
    words = [*job.command, *(word.strip("'\"") for line in lines for word in line.split())]
    texts = (_text_of(job, word) for word in words if word.endswith(".py"))
    sign = _SAVING_LIBRARY if config.checkpoint.resume_args else _FRAMEWORK
    resumes = not _TRAINER_TOOLS.isdisjoint(words) or any(map(sign.search, texts))
    if config.checkpoint.without_resume == "stop" and not (config.monitor.hook and resumes):
        yield from _resume_warnings(config, words)


def _shell_script(job: Job) -> str:
    """The text of the sbatch or shell script that the job runs, if there is one."""
    name = job.script or _script_of(job) or "".join(job.command[:1])
    return _text_of(job, name) if job.script or name.endswith(".sh") else ""


def _text_of(job: Job, name: str) -> str:
    with suppress(OSError):
        if (path := Path(job.workdir, name)).is_file():
            return path.read_text(encoding="utf-8", errors="replace")
    return ""


def require_script(job: Job, source: str) -> None:
    """Raise ConfigError for a local job whose script certainly does not exist."""
    if (
        executor_of(job).scheduler
        or job.setup
        or job.image
        or job.expand_variables
        or not (word := _script_of(job))
    ):
        return
    path, search = Path(job.workdir, word), job.environment_on(os.environ).get("PATH")
    if os.path.exists(path) or shutil.which(word, os.F_OK, search):  # noqa: PTH110 - bash also searches PATH
        return
    close = []
    with suppress(OSError):
        close = difflib.get_close_matches(path.name, [item.name for item in path.parent.iterdir()], n=1)
    hint = Message("config.did_you_mean", key=Path(word).with_name(close[0])) if close else ""
    what = join([Message("launchers.script_missing", path=word), hint])
    raise ConfigError(source, [Problem(where="job.command", what=what)])


def _script_of(job: Job) -> str:
    """The file that Python, a shell or torchrun is told to run; "" in any doubt."""
    program = Path(job.command[0]).name if job.command else ""
    if not re.fullmatch(r"python[\d.]*|bash|sh|torchrun", program):
        return ""
    for before, word in pairwise(job.command):
        if program != "torchrun":
            skipped = re.fullmatch(r"-[uBOEIex]+", word) is not None
        elif word.startswith("-"):
            skipped = not re.match(r"-m|--(?:mod|no.p)", word)
        else:  # an option's value
            of_option = before.startswith("-") and "=" not in before and not word.endswith(".py")
            skipped = of_option and not os.path.isfile(Path(job.workdir, word))  # noqa: PTH113
        if not skipped:
            return word if word.endswith((".py", ".sh")) and not word.startswith("-") else ""
    return ""


def _sbatch_collisions(job: Job) -> Iterator[str]:
    for key, value in job.sbatch.items():
        option, where = key.replace("_", "-"), f"job.sbatch.{key}"
        setting = _SETTING_OF.get(option, "")
        # The supervisor adds to `exclude`, so that one collides even if the recipe has none.
        if setting == "exclude" or (setting and str(getattr(job, setting) or value) != value):
            yield located(where, Message("launchers.replaces_setting", setting=f"job.{setting}"))
        tasks = {"ntasks": job.nodes + job.spare_nodes, "tasks-per-node": 1}.get(option)
        if tasks and value != str(tasks) and job.launch != "once":
            yield located(where, Message("launchers.one_task_per_node"))
