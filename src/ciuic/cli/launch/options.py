"""Options that `check`, `submit` and `run` share."""

from pathlib import Path
from typing import Annotated

import typer

Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Override a setting; repeatable."),
]
RootPath = Annotated[
    Path | None, typer.Option(help="Root directory of runs. Default: CIUIC_ROOT, then run.root.")
]
DryRun = Annotated[
    bool,
    typer.Option("--dry-run", help="Print what would run (on Slurm: the sbatch script) and submit nothing."),
]
