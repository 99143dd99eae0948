"""`ciuic service install` and `ciuic service uninstall`."""

import os
import shutil
from pathlib import Path
from typing import Annotated

import typer

from contract.messages import text
from contract.options import Lang, exit_on

app = typer.Typer(no_args_is_help=True, help="Install or remove the supervisor's systemd unit.")

System = Annotated[bool, typer.Option("--system", help="A system unit (needs root) instead of a user unit.")]
Prefix = Annotated[Path, typer.Option(help="A system unit goes in PREFIX/lib/systemd/system.")]
Destdir = Annotated[
    Path | None, typer.Option(help="Stage the files under this directory and do not change systemd.")
]


@app.command()
def install(
    *,
    root: Annotated[
        Path | None,
        typer.Option(help="Directory of the runs; else CIUIC_ROOT, else ./runs.", readable=False),
    ] = None,
    system: System = False,
    run_as: Annotated[str, typer.Option(help="With --system: the user who submits the runs.")] = "",
    prefix: Prefix = Path("/usr/local"),
    destdir: Destdir = None,
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
) -> None:
    """Install the supervisor's systemd unit.

    Prints the command that starts it.
    """
    from supervisor.service.unit import NAME, Unit, UnitError

    unit = Unit(system=system, prefix=prefix, destdir=destdir)
    with exit_on(UnitError, OSError, RuntimeError, command="service"):  # RuntimeError: an unknown ~user
        # Not `root_of`, which reads the directory: on NFS, root often may not.
        root = (root or Path(os.environ.get("CIUIC_ROOT") or "runs")).expanduser().resolve()
        unit.install(root, run_as)
    typer.echo(text("unit.installed", path=unit.path, root=root))
    typer.echo(
        text("unit.system_secrets" if unit.has_credentials else "unit.user_secrets", path=unit.secrets)
    )
    if not shutil.which("squeue"):
        typer.echo(text("unit.no_slurm"))
    typer.echo(text("unit.start", command=f"{unit.systemctl} enable --now {NAME}"))
    if not system:
        typer.echo(text("unit.linger"))


@app.command()
def uninstall(
    system: System = False,
    prefix: Prefix = Path("/usr/local"),
    destdir: Destdir = None,
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
) -> None:
    """Stop the service and remove its unit. Jobs keep running; runs and secrets are kept."""
    from supervisor.service.unit import Unit, UnitError

    unit = Unit(system=system, prefix=prefix, destdir=destdir)
    with exit_on(UnitError, OSError, command="service"):
        unit.uninstall()
    typer.echo(text("unit.removed", path=unit.path, secrets=unit.secrets))
