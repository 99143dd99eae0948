"""What `ciuic check`, `submit` and `run` share: load the settings, and print their problems."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import typer

from contract.config import ConfigError, Problem, RunConfig, parse
from contract.config.load import override
from contract.errors import warning
from contract.messages import Message
from contract.options import echo
from contract.secrets import conceal_words, escape, is_secret
from contract.states import ExitCode
from contract.variables import referenced
from slurm.cli.job_defaults import with_defaults
from slurm.cli.memory import MemoryReport
from slurm.cli.recipe_warnings import doubts


@contextmanager
def refusing() -> Iterator[None]:
    """Print the problems of a configuration and exit with 78."""
    try:
        yield
    except ConfigError as error:
        typer.echo(error.told(), err=True)
        raise typer.Exit(ExitCode.CONFIG) from error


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
