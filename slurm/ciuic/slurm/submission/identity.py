"""What a run with `--id` records of its command, and how a later command differs from that."""

import contextlib
import difflib
import os
import re
import secrets
import shlex
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ciuic.config import Problem, RunConfig, read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.run_id import command_record, has_id, own_supervisor_folder
from ciuic.messages import Message
from ciuic.slurm import search_paths
from ciuic.slurm.sbatch.stored import read_script, read_submission
from ciuic.slurm.submission import environment, withheld
from ciuic.slurm.submission.create import new_run_id
from ciuic.slurm.submission.platforms import Position
from ciuic.system import files
from ciuic.system.machine import is_here
from ciuic.system.masking import masker
from ciuic_hook.shared.run_name import SUFFIX_FILE

VERSION = 1
_INCIDENTAL = frozenset({"run.root", "job.allocation"})
_LABELS = "metadata.labels.ciuic.io/"  # a pod that shows one must behave accordingly
_SHOWN_LINES = 10
_ADDRESS = r"localhost|\d+\.\d+\.\d+\.\d+"


def record_command(run: RunDir, given_id: str, config: RunConfig, node: Position | None = None) -> None:
    """Fill a run directory that is still being created."""
    value = {"version": VERSION, "id": given_id, "settings": settings_of(config, defaults=False)}
    files.replace_json(command_record(run), value | ({"node": _own_values(node)} if node else {}))
    files.replace_file(
        run.path / SUFFIX_FILE, new_run_id("", datetime.now(UTC), secrets.token_hex(2)).encode()
    )


def choose_supervisor(run: RunDir, config: RunConfig) -> None:
    """Give a new local run a supervisor of its own if the root's is, or may later be, in another container.

    A service on this machine keeps it: that has the alerts' secrets, and continues its runs after a reboot. It
    would not continue an unmanaged one.
    """
    lock, own = Root(path=run.path.parent).supervisor(os.getuid()).lock, has_id(run)
    with contextlib.suppress(OSError, ValueError, KeyError):
        if files.lock_is_held(lock) and (holder := files.read_json(lock)):
            here = is_here(holder["host"], holder["boot"], holder.get("namespace", 0))
            own = not here or (own and bool(holder.get("command")))
    executor = executor_of(config.job)
    if not executor.scheduler and ((own or executor.nodes_join) if config.managed else has_id(run)):
        own_supervisor_folder(run).mkdir()


def settings_of(config: RunConfig, *, defaults: bool = True) -> dict[str, Any]:
    """By dotted key. Without the defaults, an upgrade that changes one does not change the command."""
    found = _flattened(config.model_dump(mode="json", exclude_defaults=not defaults))
    return {key: value for key, value in found if key not in _INCIDENTAL}


def _flattened(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield from _flattened({str(index): item for index, item in enumerate(value)}, f"{prefix}{key}.")
        elif isinstance(value, dict):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def differences(
    run: RunDir,
    given_id: str,
    config: RunConfig,
    store: Callable[[RunDir], None],
    node: Position | None = None,
) -> list[Problem]:
    """A setting may have the value of the first command, or the one that `resume --set` has given it since.

    Raises:
        ValueError: the run's records are damaged.
    """
    record, mask = files.read_json(command_record(run)) or {}, masker(os.environ)
    first, asked = record.get("settings", {}), settings_of(config, defaults=False)
    current, wanted = settings_of(read_resolved(run.config)), settings_of(config)
    pairs = {
        "--id": (record.get("id"), given_id),
        **{
            key: (current.get(key), wanted.get(key))
            for key in sorted({*first, *asked})
            if first.get(key) != asked.get(key) or (key in asked and key.startswith(_LABELS))
        },
    }
    if node and "node" in record:  # it runs its own command, so that must be the current one
        commands = current["job.command"], wanted["job.command"]
        alike = same_on_its_node(*commands, list(zip(record["node"], _own_values(node), strict=False)))
        pairs["job.command"] = (None, None) if alike else commands
    if node:  # `resume --set` cannot change what the platform starts
        pairs["job.nodes"] = (current["job.nodes"], node.nodes)
    found = [
        Problem(where=key, what=Message("run_id.differs", old=mask(shown(old)), new=mask(shown(new))))
        for key, (old, new) in pairs.items()
        if old != new
    ]
    if not found and config.job.script:
        with TemporaryDirectory() as folder:
            store(scratch := RunDir(path=Path(folder)))
            changed = list(difflib.unified_diff(_script(run), _script(scratch), n=0))[2:]
        lines = [line for line in changed if not line.startswith("@@")][:_SHOWN_LINES]
        found = [Problem(where=Path(config.job.script).name, what=mask(line)) for line in lines]
    return found


def _own_values(node: Position) -> list[str]:
    return [str(node.rank), node.master, str(node.port or ""), socket.gethostname()]


def same_on_its_node(recorded: Sequence[str], own: Sequence[str], values: Sequence[tuple[str, str]]) -> bool:
    """Whether two commands differ only in addresses, and in `values`: what a shell has expanded for each of them."""
    known = sorted({old for old, _ in values if old}, key=len, reverse=True)
    variable = "|".join([_ADDRESS, *map(re.escape, known)])
    parts = re.split(rf"(?<!\d)(?<!\d\.)({variable})(?!\.?\d)", "\0".join(recorded))
    pattern = re.escape(parts[0])
    for found, following in zip(parts[1::2], parts[2::2], strict=True):
        choices = {re.escape(new) for old, new in values if old == found and new}
        choices.add(_ADDRESS if re.fullmatch(_ADDRESS, found) else re.escape(found))
        pattern += f"(?:{'|'.join(choices)}){re.escape(following)}"
    return re.fullmatch(pattern, "\0".join(own)) is not None


def shown(value: object) -> str:
    return "-" if value is None else shlex.join(map(str, value if isinstance(value, list) else [value]))


def _script(run: RunDir) -> list[str]:
    submission = read_submission(run)
    options = [f"sbatch --{item.name}={item.value}" for item in submission.options] if submission else []
    return [*read_script(run).splitlines(), *options]


def renew_environment(run: RunDir) -> None:
    """Later attempts get this process's variables: a new container has other GPUs, addresses and paths."""
    config = read_resolved(run.config)
    withheld.require(run, config.job)
    with TemporaryDirectory(dir=run.path, prefix=".") as folder:
        scratch = RunDir(path=Path(folder))
        search_paths.keep(scratch, config.job, os.environ)
        environment.store(scratch, config, os.environ)
        for path in list(scratch.path.iterdir()):
            path.replace(run.path / path.name)
