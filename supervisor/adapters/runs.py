"""Which root and which run a command means."""

import difflib
import os
import re
from pathlib import Path
from typing import NoReturn

import typer

from contract import _nfs
from contract.layout import RUN_ID, Root, RunDir
from contract.messages import Message, text

_STAMP = re.compile(r"-\d{8}t\d{6}-[0-9a-f]{4}\Z")  # what `submit` puts behind a run's name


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
    """The run with this id, or whose id alone begins like this.

    Raises:
        NoSuchRunError: none, or several.
    """
    known = {run.run_id: run for run in runs_under(root)}
    if name in known:
        return known[name]
    begun = [run_id for run_id in known if run_id.startswith(name)]
    begun = [run_id for run_id in begun if _STAMP.sub("", run_id) == name] or begun  # tiny, beside tiny-2
    if name and len(begun) == 1:
        return known[begun[0]]
    if not known:
        raise NoSuchRunError(Message("command.root_empty", name=name, root=root.path))
    if begun:
        raise NoSuchRunError(Message("command.run_ambiguous", name=name, runs=", ".join(sorted(begun))))
    close = ", ".join(difflib.get_close_matches(name, known, n=3, cutoff=0.4) or sorted(known)[-3:])
    raise NoSuchRunError(Message("command.run_not_found", name=name, root=root.path, runs=close))


def runs_under(root: Root) -> list[RunDir]:
    """Every directory that looks like a run's, by name."""
    try:
        with os.scandir(root.path) as entries:
            names = sorted(entry.name for entry in entries if RUN_ID.match(entry.name) and entry.is_dir())
    except FileNotFoundError:
        return []
    return [run for name in names if _is_run(run := root.run(name))]


def _is_run(run: RunDir) -> bool:
    """A directory that cannot be read is listed, so that its error is reported for that run alone."""
    try:
        return _nfs.exists(run.config)
    except OSError:
        return True
