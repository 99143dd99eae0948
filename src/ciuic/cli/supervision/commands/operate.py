"""`ciuic pause`, `resume`, `cancel`, `dump`, `set`, `ack` and `silence`: send a request and print its outcome."""

import errno
import os
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic.cli.launch.follow import Follow, Interrupts
from ciuic.cli.options import Lang, exit_on
from ciuic.cli.supervision.common import Name, Where
from ciuic.config.executors import executor_of
from ciuic.formats.run_id import has_id, has_own_supervisor
from ciuic.messages import Message, join, localize, text
from ciuic.messages.language import language
from ciuic.states import ExitCode, RunState
from ciuic.system.errors import plainly, warning
from ciuic_hook.shared.saves.ownership import owner_of

if TYPE_CHECKING:
    from ciuic.formats.journal.history import History
    from ciuic.formats.layout import Root, RunDir

Patience = Annotated[float, typer.Option("--wait", help="Seconds to wait for the outcome.")]

WAIT_S = 600.0
DUMP_WAIT_S = 60.0


def pause(run: Name, root: Where = None, wait: Patience = WAIT_S, lang: Lang = "") -> None:
    """Save a checkpoint and release the nodes until `resume`."""
    _ask(run, "pause", root, wait, language(lang))


def resume(
    run: Name,
    root: Where = None,
    wait: Patience = WAIT_S,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Change one setting; may be repeated."),
    ] = None,
    lang: Lang = "",
    follow: Follow = False,
    skip_batch: Annotated[
        bool, typer.Option("--skip-batch", help="Pass over the step whose batch has failed, on all ranks.")
    ] = False,
) -> None:
    """Resume a paused, failed or cancelled run."""
    from ciuic.supervisor.service.foreground import ForegroundSupervisor

    if not follow:
        found = _ask(run, "resume", root, wait, language(lang), overrides or (), skip_batch=skip_batch)
        if _starts_elsewhere(found):
            typer.echo(text("view.next", text=Message("run_id.repeat")), err=True)
        elif has_own_supervisor(found):
            ForegroundSupervisor(found).detach()
        return
    from ciuic.cli.supervision import follow as _follow
    from ciuic.config import read_resolved
    from ciuic.supervisor.adapters.runs import NoSuchRunError, root_of
    from ciuic.supervisor.core.policy.guards import waits_for_variables
    from ciuic.supervisor.view.load import read_journal

    with exit_on(NoSuchRunError, OSError, command="resume"):
        found = _target(root_of(root), run)[1]
        followed = replace(_follow.from_now(found, Interrupts(saves=has_id(found))), continues=True)
    if followed.tail and not (overrides or skip_batch or waits_for_variables(read_journal(found)[1])):
        typer.echo(text("follow.already_active", run=found.run_id), err=True)
    else:
        _ask(
            str(found.path),
            "resume",
            root,
            wait,
            language(lang),
            overrides or (),
            follow=True,
            skip_batch=skip_batch,
        )
        if executor_of(read_resolved(found.config).job).nodes_join:
            typer.echo(text("view.next", text=Message("run_id.repeat")), err=True)
    raise typer.Exit(_follow.follow(followed))


def cancel(
    run: Name,
    root: Where = None,
    wait: Patience = WAIT_S,
    lang: Lang = "",
    job_ended: Annotated[
        bool, typer.Option("--job-ended", help="Confirm that a local job on another host has already ended.")
    ] = False,
) -> None:
    """Cancel the run, and succeed only when its job is gone. Its checkpoints are kept for `resume`."""
    if not _cancel_deleted(run, root, wait):
        _ask(run, "cancel", root, wait, language(lang), job_ended=job_ended)


def _cancel_deleted(name: str, root: Path | None, wait_s: float) -> bool:
    """End the job of a run whose directory is gone. False if `name` stands for no such run."""
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_active, root_of
    from ciuic.supervisor.service.deleted import cancel_orphans, orphans_named

    place = root_of(root)
    with suppress(NoSuchRunError, OSError):
        find_active(place, name)
        return False
    if not (orphans := orphans_named(place, name)):
        return False
    gone = cancel_orphans(place, orphans, wait_s)
    typer.echo(text(f"removal.orphan_{'cancelled' if gone else 'alive'}", run=orphans[0].run.run_id))
    if gone and orphans[0].run.path.exists():
        typer.echo(text("removal.remains", path=orphans[0].run.path))
    if not gone:
        raise typer.Exit(1)
    return True


def dump(run: Name, root: Where = None, wait: Patience = DUMP_WAIT_S, lang: Lang = "") -> None:
    """Dump the stack traces of all ranks.

    Also collects flight recorders and GPU health. Training continues.
    """
    _ask(run, "dump", root, wait, language(lang))


def set_hot(
    run: Name,
    settings: Annotated[
        list[str],
        typer.Argument(
            metavar="KEY=VALUE…",
            help="log_level, lr_factor, optimizer.gradient_clipping, batch.max_micro_batch_size, "
            "batch.max_accumulation_steps, checkpoint=now or profile=now.",
        ),
    ],
    root: Where = None,
    wait: Patience = DUMP_WAIT_S,
    lang: Lang = "",
) -> None:
    """Change a setting during training. All ranks apply it at the same step, and it survives restarts."""
    _ask(run, "set", root, wait, language(lang), settings)


def ack(run: Name, root: Where = None, wait: Patience = WAIT_S, lang: Lang = "") -> None:
    """Acknowledge an incident to stop its repeated alerts."""
    _ask(run, "ack", root, wait, language(lang))


def silence(
    run: Name,
    how_long: Annotated[
        str, typer.Argument(metavar="FOR", help="Such as 90s, 30m, 2h or 1d (at most 7d); 0 or off unmutes.")
    ],
    root: Where = None,
    wait: Patience = WAIT_S,
    lang: Lang = "",
) -> None:
    """Mute this run's alerts for a given time. They are sent afterwards in one message."""
    seconds = _seconds(how_long)
    until = time.time() + seconds if seconds else 0.0
    _ask(run, "silence", root, wait, language(lang), until=until)


def _seconds(value: str) -> float:
    """A length of time as people write it.

    Raises:
        typer.BadParameter: it is none, or too long.
    """
    found = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([smhd])", value.strip().lower())
    if value.strip().lower() in {"0", "off"}:
        return 0.0
    if not found:
        raise typer.BadParameter(text("command.bad_duration", value=repr(value)))
    seconds = float(found[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86_400}[found[2]]
    if seconds > 7 * 86_400:
        raise typer.BadParameter(text("command.long_duration", value=repr(value)))
    return seconds


def _ask(  # noqa: PLR0913 - the options of seven commands
    name: str,
    kind: str,
    root: Path | None,
    wait_s: float,
    lang: str,
    settings: Sequence[str] = (),
    *,
    until: float | None = None,
    job_ended: bool = False,
    follow: bool = False,
    skip_batch: bool = False,
) -> "RunDir":
    from ciuic.cli.launch.allocation import for_resume
    from ciuic.config import ConfigError, read_resolved
    from ciuic.formats.protocol.live_settings import checked
    from ciuic.formats.protocol.requests import RequestKind
    from ciuic.supervisor.adapters.runs import NoSuchRunError, root_of
    from ciuic.supervisor.service.cancel import cancel as cancel_run
    from ciuic.supervisor.service.client import Outcome, ask
    from ciuic.supervisor.service.relocation import resume as resume_run

    place = root_of(root)
    try:
        place, found = _target(place, name)

        def say(message: str) -> None:
            typer.echo(localize(message, lang), err=True)

        _release_lost_machine(found)
        changes: Sequence[object] = ()
        saved = None
        if kind in {"set", "resume"}:
            saved = _not_completed(found).saved_step
        if kind == "resume":
            settings = [*settings, *for_resume(read_resolved(found.config).job, settings, follow=follow)]
        if settings and kind == "set":  # a typing error is told here and now
            checked(settings, read_resolved(found.config))
        elif settings:
            settings, changes = _tried(found, settings, saved)
        asked = {
            **({} if until is None else {"until": until}),
            **({"set": list(settings)} if settings else {}),
            **({"skip_batch": True} if skip_batch else {}),
            **({"elsewhere": True} if kind == "resume" and not follow and _starts_elsewhere(found) else {}),
        }
        senders: dict[str, Callable[..., Outcome]] = {
            "cancel": partial(cancel_run, job_ended=job_ended),
            "resume": partial(resume_run, args=asked),
        }
        send = senders.get(kind, partial(ask, kind=RequestKind(kind), args=asked))
        outcome = send(place, found, wait_s=wait_s, say=(lambda _: None) if follow else say)
    except ConfigError as error:
        typer.echo(f"{kind}: {error.told(lang)}", err=True)
        raise typer.Exit(ExitCode.CONFIG) from None
    except (NoSuchRunError, OSError, ValueError) as error:
        typer.echo(f"{kind}: {explained(error, place.path)}", err=True)
        raise typer.Exit(1) from None
    for item in changes if outcome.ok else ():
        say(join([found.run_id, item], "colon"))
    typer.echo(localize(join([found.run_id, outcome.text], "colon"), lang), err=follow)
    if not outcome.ok:
        raise typer.Exit(1)
    return found


def _release_lost_machine(run: "RunDir") -> None:
    """The container of a run with `--id` comes and goes, so nobody has to vouch for its end."""
    from ciuic.supervisor.service.takeover import Takeover
    from ciuic.supervisor.view.load import read_journal

    with suppress(OSError, ValueError):  # the request reports what is wrong with the directory
        if has_own_supervisor(run) and owner_of(run.path) == os.getuid():
            Takeover(run).settle(read_journal(run)[1])


def _starts_elsewhere(run: "RunDir") -> bool:
    """A resume from a login node or a short-lived container must not train there."""
    from ciuic.slurm.job import readable_job
    from ciuic.supervisor.service.takeover import ran_here
    from ciuic.supervisor.view.load import read_journal

    job = readable_job(run, read_journal(run)[1].at[0])
    here = os.getpid() != 1 and job and executor_of(job).one_machine and ran_here(job)
    return has_own_supervisor(run) and has_id(run) and not here


def _target(root: "Root", name: str) -> tuple["Root", "RunDir"]:
    """The run and its root, behind a link with another name."""
    from ciuic.formats.layout import Root
    from ciuic.slurm.location import Kind, locate
    from ciuic.supervisor.adapters.runs import find_active

    run = find_active(root, name)
    location = locate(run)
    run = location.origin if location.kind is Kind.LINK else run
    return Root(path=run.path.parent), run


def _tried(run: "RunDir", settings: Sequence[str], saved: int | None) -> tuple[list[str], Sequence[object]]:
    """The settings of a resume as the supervisor needs them, and what they change. Raises ConfigError."""
    from ciuic.cli.launch.recipe_warnings import missing_files
    from ciuic.config import read_resolved
    from ciuic.config.amend import amended, anchored, expanded

    stored = read_resolved(run.config)
    settings = expanded(stored, settings, source=run.run_id)
    amend = partial(amended, stored, source=run.run_id, saved=saved)
    config, changes = amend(settings)
    whole = anchored(settings, changes, Path.cwd(), workdir=config.job.workdir)
    config, changes = amend(whole, warn=lambda text: typer.echo(localize(warning(text)), err=True))
    for doubt in missing_files(config.job):
        typer.echo(localize(doubt), err=True)
    return whole, changes


def _not_completed(run: "RunDir") -> "History":
    """What its journal says. Raises ValueError for a run in which nothing changes any more."""
    from ciuic.formats.journal.file import JournalReader
    from ciuic.formats.journal.replay import fold

    history = fold(JournalReader(run.journal).new())
    if history.state is RunState.COMPLETED:
        raise ValueError(Message("command.run_completed", run=run.run_id))
    return history


def explained(error: Exception, root: Path) -> str:
    """The error in the user's language, with advice if the request could not be written for lack of space."""
    if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return text("command.no_space", error=error.strerror, root=root)
    return localize(plainly(error))
