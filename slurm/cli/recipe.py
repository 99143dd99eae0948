"""Loads a recipe as it is submitted from this shell: with sbatch's variables and a time limit that the site grants."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from pydantic import ValidationError

from contract._executors import executor_of
from contract.config import ConfigError, Problem, RunConfig, load
from contract.config.load import as_problems, problem_of
from contract.config.recipe.values import coerce
from contract.errors import within
from slurm.cli.job_defaults import with_time_limit
from slurm.cli.sbatch_variables import apply_variables
from slurm.limits.site import SLURM_S
from slurm.scheduler.timeouts import Patience


def load_recipe(
    path: Path, overrides: Sequence[str] = (), warn: Callable[[Problem], None] = lambda _: None
) -> RunConfig:
    """The configuration of the run that `ciuic submit` would create.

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
        table = with_time_limit(coerce({"job": table}, RunConfig)["job"], Patience(SLURM_S))
    try:
        job = RunConfig.model_validate({"job": table}).job
    except ValidationError as error:
        problems = [problem_of(item, {"job": table}) for item in error.errors(include_url=False)]
        raise ConfigError(str(path), problems) from error
    if problems := as_problems(within("job", text) for text in job.contradictions()):
        raise ConfigError(str(path), problems)
    return config.model_copy(update={"job": job})
