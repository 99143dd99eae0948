"""`ciuic tune`: the network and the settings of this node, or the network of a recorded one."""

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic.cli.options import Lang
from ciuic.messages import Message, join, localize
from ciuic.states import ExitCode
from ciuic.system.errors import strerror

if TYPE_CHECKING:
    from ciuic.node.network.choose import Choice
    from ciuic.node.settings import Setting

_SYSFS = Path("/sys")
_STATE = Path("/run/ciuic/tuning")  # as in apply.py, which is imported when it is needed


def tune(
    sysfs: Annotated[
        Path | None,
        typer.Option(metavar="ROOT", help="A recorded sysfs with addresses.json, instead of this node."),
    ] = None,
    interface: Annotated[str, typer.Option(help="Use this interface, like [node] interface.")] = "",
    explain: Annotated[
        bool, typer.Option("--explain", help="Also list rejected interfaces and HCAs, with reasons.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    apply: Annotated[
        bool, typer.Option("--apply", help="As root: apply the recommended settings and save the old ones.")
    ] = False,
    restore: Annotated[bool, typer.Option("--restore", help="As root: restore the saved settings.")] = False,
    state: Annotated[
        Path,
        typer.Option(metavar="DIR", help="Directory for saved settings, shared with the prolog and epilog."),
    ] = _STATE,
    lang: Lang = "",
) -> None:
    """Show this node's network interface and kernel settings.

    Exits with 1 if no interface is usable.
    """
    if apply and restore:
        raise typer.BadParameter("--apply and --restore are mutually exclusive")
    if (apply or restore) and sysfs is not None:
        raise typer.BadParameter("a recorded node cannot be changed")
    if apply or restore:
        _change(state, put_back=restore)
        return
    from ciuic.messages.language import language
    from ciuic.node.explain import tune_json
    from ciuic.node.settings import read_settings

    choice = _choice(sysfs or _SYSFS, interface)
    settings = [] if sysfs else read_settings()
    if as_json:
        typer.echo(json.dumps(tune_json(choice, settings), indent=1))
    else:
        _show(choice, settings, explain=explain, to=language(lang))
    if not choice.ok:
        if as_json:
            typer.echo(f"no network: {choice.reason}", err=True)
        raise typer.Exit(ExitCode.FAILED)


def _show(choice: "Choice", settings: "list[Setting]", *, explain: bool, to: str) -> None:
    from ciuic.node import explain as words

    lines = words.story(choice, to) if explain else words.summary(choice, to)
    typer.echo("\n".join([*lines, *(["", *words.table(settings, to)] if settings else [])]))


def _change(state: Path, *, put_back: bool) -> None:
    """Apply or restore; exit 1 when something did not become what it should."""
    from ciuic.node.apply import apply, restore
    from ciuic.node.settings import read_settings

    holder = os.environ.get("SLURM_JOB_ID") or "manual"
    others: list[str] = []
    try:
        if put_back:
            changes, others = restore(state, holder)
        else:
            changes = apply(read_settings(), state, holder)
    except OSError as error:
        what = Message("tune.needs_root", path=error.filename or state, error=strerror(error))
        typer.echo(localize(what), err=True)
        raise typer.Exit(ExitCode.FAILED) from error
    for change in changes:
        typer.echo(localize(str(change)), err=bool(change.problem))
    if others:
        typer.echo(localize(Message("tune.still_needed", jobs=", ".join(others))))
    elif not changes:
        typer.echo(localize(Message("tune.unchanged")))
    if any(change.problem for change in changes):
        raise typer.Exit(ExitCode.FAILED)


def _words(error: OSError | ValueError) -> str:
    """As people read it: what cannot be used, and why."""
    if isinstance(error, OSError) and error.strerror:
        return join([error.filename or "", strerror(error)], "colon")
    return str(error)


def _choice(root: Path, interface: str) -> "Choice":
    """What there is to say, even when only half of it can be read."""
    from dataclasses import replace

    from ciuic.node.network.addresses import Addresses, read_addresses
    from ciuic.node.network.choose import Choice, choose
    from ciuic.node.network.overrides import Wanted
    from ciuic.node.sysfs import read_machine

    problems, addresses = [], Addresses()
    try:
        addresses = read_addresses(root)
    except (OSError, ValueError) as error:
        problems = [_words(error)]
    try:
        machine = read_machine(root, addresses)
    except OSError as error:
        return Choice(reason=_words(error))
    choice = choose(machine, Wanted.from_environment(os.environ, interface))
    return replace(choice, reason=join([*problems, *addresses.unread, choice.reason]))
