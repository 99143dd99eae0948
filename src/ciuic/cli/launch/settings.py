"""What `ciuic check`, `submit` and `run` share: load the settings, and print their problems."""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer
from pydantic import ValidationError

from ciuic.cli.launch.job_defaults import with_defaults, with_time_limit
from ciuic.cli.launch.memory import MemoryReport, v4_problem
from ciuic.cli.launch.recipe_warnings import doubts
from ciuic.cli.launch.sbatch_variables import apply_variables
from ciuic.cli.launch.script_arguments import is_script
from ciuic.cli.launch.site_check import check_spares
from ciuic.cli.options import echo
from ciuic.config import ConfigError, Problem, RunConfig, load, parse
from ciuic.config.executors import executor_of
from ciuic.config.load import as_problems, override, problem_of
from ciuic.config.recipe.values import coerce
from ciuic.config.variables import referenced
from ciuic.formats.layout import RunDir
from ciuic.messages import Message, localize
from ciuic.slurm.limits.demand import demand_of
from ciuic.slurm.limits.site import SLURM_S
from ciuic.slurm.sbatch.recipe import from_script
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.slurm.submission.platforms import label_overrides
from ciuic.system.errors import warning, within
from ciuic.system.secrets import conceal_words, escape, is_secret


def warn_of_setting(problem: Problem) -> None:
    """For the `warn` argument of `load` and `parse`."""
    echo(warning(str(problem)), err=True)


def load_settings(
    settings: Mapping[str, Any],
    overrides: Sequence[str],
    *,
    source: str,
    complete: Callable[[dict[str, Any]], None] = lambda _: None,
) -> RunConfig:
    """The configuration of a job without a recipe, which runs here, with this environment and its arguments as given.

    `complete` adds to the [job] table after the overrides.

    Raises:
        ConfigError: with every problem found.
    """
    try:
        here = Path.cwd()
        "".join([str(here), *overrides, *settings.get("job", {}).get("command", ())]).encode()
    except FileNotFoundError:
        raise ConfigError(
            source, [Problem(where="job.workdir", what=Message("run_command.no_directory"))]
        ) from None
    except UnicodeEncodeError:
        raise ConfigError(
            source, [Problem(where="job.command", what=Message("run_command.not_utf8"))]
        ) from None
    defaults: dict[str, dict[str, Any]] = {
        "job": {"workdir": str(here), "inherit_environment": True, "expand_variables": False},
    }
    value = {name: {**defaults.get(name, {}), **settings.get(name, {})} for name in (*defaults, *settings)}
    if problems := [problem for item in overrides if (problem := override(value, item))]:
        raise ConfigError(source, problems)
    if isinstance(value["job"], dict):
        complete(value["job"])
        value["job"] = with_defaults(value["job"])
    return parse(value, source=source, bases=[here], warn=warn_of_setting)


def load_recipe(
    path: Path, overrides: Sequence[str] = (), warn: Callable[[Problem], None] = lambda _: None
) -> RunConfig:
    """The run that `ciuic submit` would create: with sbatch's variables and a time limit that the site grants.

    Raises:
        ConfigError: with every problem found.
    """
    config = load(path, overrides, warn=warn)
    table = config.job.model_dump(exclude_unset=True)
    if executor_of(config.job).scheduler:
        for problem in apply_variables(table, os.environ):
            warn(problem)
    else:
        table.setdefault("time_limit_min", "unlimited")
    if "time_limit_min" not in config.job.model_fields_set:
        table = with_time_limit(coerce({"job": table}, RunConfig)["job"], QueryDeadline(SLURM_S))
    try:
        job = RunConfig.model_validate({"job": table}).job
    except ValidationError as error:
        problems = [problem_of(item, {"job": table}) for item in error.errors(include_url=False)]
        raise ConfigError(str(path), problems) from error
    if problems := as_problems(within("job", text) for text in job.contradictions()):
        raise ConfigError(str(path), problems)
    return config.model_copy(update={"job": job})


def load_script(
    path: Path, options: Sequence[str], arguments: Sequence[str], overrides: Sequence[str]
) -> tuple[RunConfig, Callable[[RunDir], None]]:
    """The configuration, and the function that copies the script into the run directory.

    Raises:
        ConfigError: the script cannot be supervised, or a setting is wrong.
    """
    recipe = from_script(path, options, arguments)
    os.environ.update(recipe.secrets)
    settings = {
        **recipe.settings,
        "job": {"executor": "slurm", "launch": "once", **recipe.settings.get("job", {})},
    }
    config = load_settings(settings, overrides, source=str(path))
    check_spares(config.job, demand_of(config.job, recipe.submission), recipe.text, str(path))
    for text in recipe.warnings:
        echo(text, err=True)
    return config, recipe.store


def load_file(
    path: Path, options: list[str] | None, arguments: list[str] | None, overrides: list[str] | None
) -> tuple[RunConfig, Callable[[RunDir], None]]:
    """A recipe or a script, and the function that stores the files that its run needs."""
    overrides = [*label_overrides(os.environ), *(overrides or ())]
    if is_script(path):
        return load_script(path, options or (), arguments or (), overrides)
    loaded = load_recipe(path, overrides, warn_of_setting)
    if problem := v4_problem(loaded):
        raise ConfigError(str(path), [problem])
    if options or arguments:
        raise typer.BadParameter(localize(Message("run_command.recipe_takes_no_arguments", recipe=path)))
    return loaded, lambda _: None


def without_secrets(config: RunConfig) -> RunConfig:
    """Move the secrets in the job's settings to this process's environment, from which the job takes them."""
    job = config.job
    if not job.inherit_environment:
        literal = {"command": [*map(escape, job.command)], "setup": [*map(escape, job.setup)]}
        return config.model_copy(update={"job": job.model_copy(update=literal)})
    written = {
        name: value
        for name, value in job.environment.items()
        if is_secret(name, value) and not referenced(value)
    }
    os.environ.update(written)
    words, secrets = conceal_words([*job.command, *job.setup], os.environ)
    os.environ.update(secrets)
    update = {
        "command": words[: len(job.command)],
        "setup": words[len(job.command) :],
        "environment": {name: value for name, value in job.environment.items() if name not in written},
    }
    return config.model_copy(update={"job": job.model_copy(update=update)})


def warn(config: RunConfig) -> MemoryReport:
    """Print the warnings; returns the memory report that some of them come from."""
    memory = MemoryReport(config)
    for doubt in [*doubts(config), *memory.warnings()]:
        echo(doubt, err=True)
    return memory
