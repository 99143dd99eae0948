"""`ciuic alert-test`: check that alerts can be delivered."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, cast

import typer

from ciuic.cli.options import Lang
from ciuic.messages import text, with_codes


def alert_test(
    config: Annotated[
        Path | None,
        typer.Argument(metavar="[CONFIG]", help="Recipe with [alerts]; omit it to use the defaults."),
    ] = None,
    assign: Annotated[
        list[str] | None, typer.Option("--set", help="section.key=value; may be repeated.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    lang: Lang = "",
) -> None:
    """Send a test alert to each receiver and report the result."""
    from ciuic.config import ConfigError, load, parse
    from ciuic.config.load import override
    from ciuic.messages.language import language
    from ciuic.supervisor.notify.probe import AlertTestJson, TrialJson, try_receivers

    only = frozenset({"alerts"})
    try:
        if config:
            found = load(config, assign or [], only=only)
        else:
            settings: dict[str, object] = {}
            if problems := [problem for item in assign or [] if (problem := override(settings, item))]:
                raise ConfigError("--set", problems)
            found = parse(settings, source="--set", bases=(), only=only)
    except ConfigError as error:
        typer.echo(error.told("en" if as_json else ""), err=True)
        raise typer.Exit(78) from None
    words = language("en" if as_json else lang)
    trials = try_receivers(found.alerts.receivers, lang=words)
    if as_json:
        receivers = [cast("TrialJson", with_codes(asdict(trial))) for trial in trials]
        typer.echo(json.dumps(AlertTestJson(version=1, receivers=receivers), ensure_ascii=False))
    for trial in () if as_json else trials:
        code = "alert_test.delivered" if trial.delivered else "alert_test.not_delivered"
        typer.echo(text(code, words, receiver=trial.receiver, reason=trial.reason))
        if trial.hint:
            typer.echo(f"  {trial.hint}", err=True)
    if not trials:
        typer.echo(text("alert_test.no_receiver", words), err=True)
    if not trials or not all(trial.delivered for trial in trials):
        raise typer.Exit(1)
