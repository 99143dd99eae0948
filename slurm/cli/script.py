"""An sbatch script in place of a recipe."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from contract.config import RunConfig
from contract.layout import RunDir
from contract.options import echo
from slurm.cli.settings import load_settings
from slurm.cli.site_check import _check_spares
from slurm.limits.demand import demand_of
from slurm.sbatch.recipe import from_script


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
    _check_spares(config.job, demand_of(config.job, recipe.submission), recipe.text, str(path))
    for text in recipe.warnings:
        echo(text, err=True)
    return config, recipe.store
