"""`ciuic trainer build-ops`. Imports no torch: the build runs in a child process."""

import os
import shutil
import subprocess

import typer

from ciuic.cli.options import Lang, require_modules
from ciuic.messages import text
from ciuic.system.installation import module_command, operators_directory


def build_ops(lang: Lang = "") -> None:  # noqa: ARG001 - its callback sets the language
    """Compile DeepSpeed's CPU Adam.

    It speeds up runs that offload the optimizer. Needs a C++ compiler.
    """
    require_modules("torch", "deepspeed")
    if not shutil.which(os.environ.get("CXX", "c++").partition(" ")[0]):
        typer.echo(text("install.no_compiler"), err=True)
        raise typer.Exit(1)
    folder = os.environ.get("TORCH_EXTENSIONS_DIR") or str(operators_directory())
    typer.echo(text("install.building_operator", folder=folder))
    environment = {**os.environ, "TORCH_EXTENSIONS_DIR": folder}
    if subprocess.run(module_command("ciuic.trainer.ops"), env=environment, check=False).returncode:
        typer.echo(text("install.operator_failed"), err=True)
        raise typer.Exit(1)
    typer.echo(text("install.operator_built"))
