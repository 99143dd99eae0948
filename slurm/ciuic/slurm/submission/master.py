"""The names under which commands have known node 0. When it moves, the other nodes' commands still hold an old one."""

import contextlib
import re
import socket
from collections.abc import Mapping
from pathlib import Path

from ciuic.config.launchers import launcher_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.submission.platforms import VARIABLES, position
from ciuic.system import files

VERSION = 1
_OPTION = r"--(?:master.addr|main.process.ip|rdzv.endpoint)"
_LOOPBACK = frozenset({"", "localhost", "127.0.0.1", "::1"})


def record_master(run: RunDir, master: str) -> None:
    """On node 0, before it joins. Its own command is outdated too if it names the address of its former machine."""
    known, here = _read(run), _is_own_address(master)
    addresses = {*known.get("addresses", ()), *([master] if here else ())}
    current = [master] if here or master not in addresses else []
    former = {*known.get("former", ()), *known.get("current", ())} - {*current, *_LOOPBACK}
    value = {"current": current, "former": sorted(former), "addresses": sorted(addresses)}
    files.replace_json(_path(run), {"version": VERSION, **value})


def with_present_master(
    run: RunDir, job: Job, environment: Mapping[str, str], address: str
) -> tuple[Job, dict[str, str]]:
    """The job and its variables, with node 0's `address` in place of a master that is outdated."""
    old = position(environment, launcher_of(job)).master
    if old not in _read(run).get("former", ()):
        return job, dict(environment)
    host = rf"{re.escape(old)}(?![\w.-])"
    command = re.sub(rf"({_OPTION}[= \0]){host}", rf"\g<1>{address}", "\0".join(job.command)).split("\0")
    names = environment.keys() & {row.master for row in VARIABLES.values()}
    changed = {name: re.sub(f"^{host}", address, environment[name]) for name in names}
    return job.model_copy(update={"command": command}), {**environment, **changed}


def _is_own_address(master: str) -> bool:
    with contextlib.suppress(OSError, ValueError):
        family, kind, _, _, address = socket.getaddrinfo(master, 0, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
        return True
    return False


def _read(run: RunDir) -> dict[str, list[str]]:
    with contextlib.suppress(OSError, ValueError):
        return files.read_json(_path(run)) or {}
    return {}


def _path(run: RunDir) -> Path:
    return run.path / "master.json"
