"""Which root and which run a command means."""

import contextlib
import difflib
import os
import re
import time
from collections.abc import Collection
from pathlib import Path
from typing import NoReturn

import typer

from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RUN_ID, Root, RunDir
from ciuic.formats.run_id import normalized
from ciuic.messages import Message, text
from ciuic.slurm.location import of_first_event
from ciuic.system import nfs
from ciuic_hook.shared.run_name import SUFFIX

_STAMP = re.compile(SUFFIX + r"\Z")  # what `submit` puts behind a run's name


class NoSuchRunError(LookupError):
    """The message names what was asked for and what there is."""


def root_of(option: Path | None) -> Root:
    """`--root`, else CIUIC_ROOT, else `runs` here. It need not exist yet.

    Raises:
        typer.Exit: it can hold no runs, or they cannot be read (2, and a line that says so).
    """
    place = (option or Path(os.environ.get("CIUIC_ROOT") or "runs")).expanduser()
    try:
        found = place.resolve()
        with os.scandir(found):
            pass
    except FileNotFoundError:
        pass
    except NotADirectoryError:
        _no_root(text("command.root_not_directory", path=place))
    except (OSError, RuntimeError) as error:  # a loop of links is a RuntimeError
        _no_root(text("command.root_unreadable", path=place, error=getattr(error, "strerror", None) or error))
    return Root(path=found)


def _no_root(message: str) -> NoReturn:
    typer.echo(message, err=True)
    raise typer.Exit(2)


def find_run(root: Root, name: str) -> RunDir:
    """The only run with this id, name, beginning or suffix, or in this directory, which may be under another root.

    Raises:
        NoSuchRunError: none, or several.
    """
    return _only(name, _matching(root, name))


def find_newest(root: Root, name: str) -> RunDir:
    """For commands that change nothing: the newest run of this name, or without a name the newest of all."""
    found = _matching(root, name) if name else runs_under(root)
    if not found:
        raise NoSuchRunError(Message("command.no_runs", root=root.path))
    if len(found) == 1 or (name and len(set(map(_name_of, found))) > 1):
        return _only(name, found)
    newest = max(found, key=_created_at)
    typer.echo(text("command.newest_taken", run=newest.run_id), err=True)
    return newest


def find_active(root: Root, name: str) -> RunDir:
    """For commands that control a run: of several with this name the active one, or the newest if all have ended."""
    found = _matching(root, name)
    if len(found) > 1 and len(set(map(_name_of, found))) == 1:
        active = [run for run in found if not fold(JournalReader(run.journal).new()).state.final]
        found = active or [max(found, key=_created_at)]
    return _only(name, found)


def _matching(root: Root, name: str) -> list[RunDir]:
    known = {run.run_id: run for run in runs_under(root)}
    if found := match_ids(name, known):
        return [known[run_id] for run_id in found]
    with contextlib.suppress(OSError, RuntimeError, ValueError):
        path = Path(name).expanduser()
        path = path.parent.resolve() / path.name if RUN_ID.match(path.name) else path.resolve()
        if name and RUN_ID.match(path.name) and RunDir(path=path).config.is_file():
            return [RunDir(path=path)]
    if private := match_ids(Path(name).name, [run.run_id for run in _folders(root) if _is_private(run)]):
        raise NoSuchRunError(Message("command.run_private", path=root.path / private[0]))
    if not known:
        raise NoSuchRunError(Message("command.root_empty", name=name, root=root.path))
    close = ", ".join(difflib.get_close_matches(name, known, n=3, cutoff=0.4) or sorted(known)[-3:])
    raise NoSuchRunError(Message("command.run_not_found", name=name, root=root.path, runs=close))


def match_ids(name: str, ids: Collection[str]) -> list[str]:
    """The ids that `name` stands for; the most exact kind of match wins."""
    kinds = (
        [run_id for run_id in ids if run_id == normalized(name)],
        [run_id for run_id in ids if _STAMP.sub("", run_id) == name],  # tiny, beside tiny-2
        [run_id for run_id in ids if name and run_id.startswith(name)],
        [run_id for run_id in ids if run_id.endswith(f"-{name}")],
    )
    return next(filter(None, kinds), [])


def _only(name: str, found: list[RunDir]) -> RunDir:
    if len(found) > 1:
        runs = ", ".join(sorted(run.run_id for run in found))
        raise NoSuchRunError(Message("command.run_ambiguous", name=name, runs=runs))
    return found[0]


def _name_of(run: RunDir) -> str:
    return _STAMP.sub("", run.run_id)


def _created_at(run: RunDir) -> tuple[str, float]:
    """By the time in its id, and within one second or without such an id by its first event."""
    at = 0.0
    with contextlib.suppress(ValueError):
        at = float(of_first_event(run, "time"))
    stamp = _STAMP.search(run.run_id)
    return (stamp[0][1:16] if stamp else time.strftime("%Y%m%dt%H%M%S", time.gmtime(at))), at


def runs_under(root: Root) -> list[RunDir]:
    """Every directory that looks like a run's, by name, except the private ones of other users."""
    return [run for run in _folders(root) if _is_run(run)]


def _folders(root: Root) -> list[RunDir]:
    try:
        with os.scandir(root.path) as entries:
            names = sorted(entry.name for entry in entries if RUN_ID.match(entry.name) and entry.is_dir())
    except FileNotFoundError:
        return []
    return [root.run(name) for name in names]


def _is_run(run: RunDir) -> bool:
    """A directory that cannot be read is listed, so that its error is reported for that run alone."""
    try:
        return nfs.exists(run.config)
    except OSError:
        return not _is_private(run)


def _is_private(run: RunDir) -> bool:
    with contextlib.suppress(OSError):
        return run.path.stat().st_uid != os.getuid() and not os.access(run.path, os.X_OK)
    return False
