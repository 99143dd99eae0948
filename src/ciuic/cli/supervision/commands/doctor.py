"""`ciuic doctor`: check this machine for problems that affect training runs."""

from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang
from ciuic.messages import text


def doctor(
    config: Annotated[Path | None, typer.Option(metavar="CONFIG", help="Recipe that will be run.")] = None,
    root: Annotated[
        Path | None, typer.Option(help="Runs directory (default: CIUIC_ROOT, or ./runs).")
    ] = None,
    alert: Annotated[
        bool, typer.Option("--alert", help="Also send one test message to each alert receiver.")
    ] = False,
    copies: Annotated[
        bool, typer.Option("--copies", help="Also check access to the [mirror] and [backup] stores.")
    ] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Exit 1 for warnings too.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    lang: Lang = "",
) -> None:
    """Check Slurm, the file system, packages and this machine.

    Exits with 1 if runs will not work. Changes nothing, except that it writes and removes a small directory beside
    the runs. Takes 45 seconds at most.
    """
    import json
    from dataclasses import asdict

    from ciuic.config import load
    from ciuic.messages.language import language
    from ciuic.supervisor.adapters.runs import root_of
    from ciuic.supervisor.doctor.examine import examine
    from ciuic.supervisor.doctor.finding import DoctorJson, exit_code, report

    if copies and config is None:
        raise typer.BadParameter(text("command.needs_config"))
    recipe = None if config is None else load(config)
    probes = ["slurm", "storage", "news", "packages", "machine", *["alerts"] * alert, *["copies"] * copies]
    probes += ["container"] * bool(recipe and recipe.job.image)
    findings = examine(probes, root_of(root).path, config.resolve() if config else None)
    typer.echo(
        json.dumps(asdict(DoctorJson(findings=findings)), indent=1, ensure_ascii=False)
        if as_json
        else "\n".join(report(findings, language(lang)))
    )
    raise typer.Exit(exit_code(findings, strict=strict))
