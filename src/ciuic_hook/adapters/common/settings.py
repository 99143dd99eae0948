"""Reads from a program's settings, or from its argument parser, how it resumes. Most processes load this."""

from __future__ import annotations

import functools
import os
import sys
from operator import attrgetter

from ciuic_hook import this_process
from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ciuic_hook.shared.programs import Found

_FEATURE = "recognizing the program"
_reported: list[Found] = []


def instrument_parser(argparse: Any) -> None:
    _observe(argparse, "ArgumentParser.parse_known_args", lambda args, _: _read_parser(args[0]))


def instrument(module: Any) -> None:
    from ciuic_hook.shared.programs import SETTINGS_AT

    function, name = SETTINGS_AT[module.__name__]
    _observe(
        module,
        function,
        lambda args, kwargs: _read(module.__name__, args[1] if args[1:] else kwargs.get(name)),
    )


def _observe(module: Any, path: str, look: Callable[[Any, Any], None]) -> None:
    """Not `patching.wrap`, which must not be imported before torch."""
    parent, _, name = path.rpartition(".")
    owner = attrgetter(parent)(module) if parent else module
    original = getattr(owner, name)

    @functools.wraps(original)
    def observed(*args: Any, **kwargs: Any) -> Any:
        attempt(_FEATURE, look, args, kwargs)
        return original(*args, **kwargs)

    setattr(owner, name, observed)


def _read(module: str, settings: object) -> None:
    from ciuic_hook.shared.programs import PROGRAMS, describe

    def setting(name: str) -> object:
        return functools.reduce(lambda value, part: getattr(value, part, None), name.split("."), settings)

    for program in PROGRAMS:
        if program.module == module and any(map(setting, program.signs)):
            _report(describe(program, setting, os.getcwd()))


def _read_parser(parser: Any) -> None:
    options = parser._option_string_actions  # noqa: SLF001
    offered = {option.lstrip("-").replace("-", "_"): option for option in options if "resume" in option}
    if not offered or process_role.is_launcher(os.getpid()):
        return
    from ciuic_hook.shared.programs import RESUME_OPTIONS, Found

    for option in (offered[name] for name in RESUME_OPTIONS if name in offered):
        action = options[option]
        switch = isinstance(action.default, bool) or "bool" in getattr(action.type, "__name__", "")
        if action.nargs == 0 or switch or not (action.choices or action.type is int):
            value = () if action.nargs == 0 else ("true",) if switch else ("{checkpoint}",)
            _report(Found(os.path.basename(sys.argv[0]), arguments=(option, *value)))
            return


def _report(found: Found) -> None:
    if found not in _reported:
        _reported.append(found)
        this_process.aside(lambda: _write(found))


def _write(found: Found) -> None:
    from ciuic_hook.shared.saves import ledger as entries

    mailbox = entries.mailbox(os.path.dirname(process_role.directory()), process_role.node())
    task = os.environ.get("SLURM_PROCID", "0") if process_role.below_srun() else "0"  # not an enclosing job's
    if os.environ.get("RANK", task) == "0" and os.path.isdir(mailbox):
        at = int(os.environ["CIUIC_ATTEMPT"]), int(os.environ["CIUIC_GENERATION"])
        entries.write_entry(mailbox, entries.LedgerEntry(entries.Kind.PROGRAM, *at, source=found._asdict()))
