"""`ciuic service install` and `ciuic service uninstall`."""

import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic.cli.options import Lang, exit_on
from ciuic.messages import text

if TYPE_CHECKING:
    from ciuic.node.logind import Logind

app = typer.Typer(no_args_is_help=True, help="Run the supervisor under systemd, cron or scrontab.")

System = Annotated[bool, typer.Option("--system", help="A system unit (needs root) instead of a user unit.")]
Prefix = Annotated[Path, typer.Option(help="A system unit goes in PREFIX/lib/systemd/system.")]
Destdir = Annotated[
    Path | None, typer.Option(help="Stage the files under this directory and do not change systemd.")
]
_Cron = Annotated[bool, typer.Option("--cron", help="An entry in your crontab instead of a unit.")]
_Scrontab = Annotated[
    bool, typer.Option("--scrontab", help="An entry in your scrontab: the supervisor runs as a Slurm job.")
]


@app.command()
def install(  # noqa: PLR0913 - each is an option of the command
    *,
    root: Annotated[
        Path | None,
        typer.Option(help="Directory of the runs; else CIUIC_ROOT, else ./runs.", readable=False),
    ] = None,
    system: System = False,
    run_as: Annotated[str, typer.Option(help="With --system: the user who submits the runs.")] = "",
    prefix: Prefix = Path("/usr/local"),
    destdir: Destdir = None,
    cron: _Cron = False,
    scrontab: _Scrontab = False,
    job_options: Annotated[
        str, typer.Option(help="With --scrontab: sbatch options of the supervisor's job, as one string.")
    ] = "",
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
) -> None:
    """Install the supervisor's systemd unit or cron entry.

    Prints the command that starts a unit, and what a logout would end on this machine.
    """
    from ciuic.config.receivers import set_in
    from ciuic.node.logind import read_logind
    from ciuic.supervisor.adapters.lag import is_network
    from ciuic.supervisor.service.crontab import Crontab, log_of
    from ciuic.supervisor.service.unit import NAME, Unit, UnitError

    program = _table_program(cron=cron, scrontab=scrontab, unit=bool(system or run_as or destdir))
    if job_options and not scrontab:
        raise typer.BadParameter(text("unit.job_options_need_scrontab"))
    unit = Unit(system=system, prefix=prefix, destdir=destdir)
    with exit_on(UnitError, OSError, RuntimeError, command="service"):  # RuntimeError: an unknown ~user
        # Not `root_of`, which reads the directory: on NFS, root often may not.
        root = (root or Path(os.environ.get("CIUIC_ROOT") or "runs")).expanduser().resolve()
        if program:
            Crontab(program).install(root, job_options)
        user = "" if program else unit.install(root, run_as)
    if program:
        typer.echo(text("unit.entry_installed", program=program, root=root, log=log_of(root)))
    else:
        typer.echo(text("unit.installed", path=unit.path, root=root))
    code = "unit.system_secrets" if unit.has_credentials else "unit.user_secrets"
    variable = next((receiver.key_env for receiver in set_in(os.environ)), "CIUIC_WECOM_KEY")
    typer.echo(text(code, path=unit.secrets, variable=variable))
    if scrontab and not is_network(script := Crontab(program).script):
        typer.echo(text("unit.script_not_shared", path=script))
    if not shutil.which("squeue"):
        typer.echo(text("unit.no_slurm"))
    if not program:
        typer.echo(text("unit.start", command=f"{unit.systemctl} enable --now {NAME}"))
    # With these two options the supervisor runs on another machine.
    _warn_of_logout(None if scrontab or destdir else read_logind(user), user_service=not (system or program))


def _table_program(*, cron: bool, scrontab: bool, unit: bool) -> str:
    """The program that keeps the chosen table; "" for a unit."""
    if cron + scrontab + unit > 1:
        raise typer.BadParameter(text("unit.one_kind"))
    return "crontab" if cron else "scrontab" if scrontab else ""


def _warn_of_logout(logind: "Logind | None", *, user_service: bool) -> None:
    from ciuic.supervisor.doctor.logout import judge_logout

    if logind is None and user_service:
        typer.echo(text("unit.linger"))
    for found in judge_logout(logind, user_service=user_service):
        if found.fix:
            typer.echo(text("unit.warning", what=found.what, why=found.why, fix=found.fix))


@app.command()
def uninstall(
    system: System = False,
    prefix: Prefix = Path("/usr/local"),
    destdir: Destdir = None,
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
    *,
    cron: _Cron = False,
    scrontab: _Scrontab = False,
) -> None:
    """Remove the supervisor's systemd unit or cron entry.

    A unit is stopped first. Jobs keep running; runs and secrets are kept.
    """
    from ciuic.supervisor.service.crontab import Crontab
    from ciuic.supervisor.service.unit import NAME, Unit, UnitError

    if program := _table_program(cron=cron, scrontab=scrontab, unit=bool(system or destdir)):
        with exit_on(UnitError, OSError, command="service"):
            Crontab(program).uninstall()
        stop = text("unit.stop_process") if cron else f"scancel --me --name {NAME}"
        typer.echo(text("unit.entry_removed", program=program, stop=stop))
        return
    unit = Unit(system=system, prefix=prefix, destdir=destdir)
    with exit_on(UnitError, OSError, command="service"):
        unit.uninstall()
    typer.echo(text("unit.removed", path=unit.path, secrets=unit.secrets))
