"""Removes the directory of a run that has ended, and nothing outside it. Files that were moved into it go back first."""

import contextlib
import os
import re
import shutil
import stat
import time
from collections import Counter
from functools import cache
from pathlib import Path

from ciuic.formats.layout import RUN_ID, Root, RunDir
from ciuic.messages import Message
from ciuic.slurm.location import Kind, locate, run_arguments
from ciuic.states import RunState
from ciuic.supervisor.adapters.runs import runs_under
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.service.relocation import describe, running_jobs
from ciuic.supervisor.view.effective_state import snapshot
from ciuic.supervisor.view.load import read, read_journal
from ciuic.system import nfs
from ciuic.system.files import FileLock
from ciuic_hook.shared.saves.ledger import EntryReader
from ciuic_hook.shared.saves.moved import Moved
from ciuic_hook.shared.saves.ownership import owner_of
from ciuic_hook.shared.saves.protection import damaged

_LOCK_S = 5.0
_OWN_FOLDERS = re.compile(
    r"\.supervisor|attempts|checkpoints|copies|exports|jumps|metrics|protected|requests|saves|sbatch|start"
    r"|tensorboard|trackers"
)
_OWN_SUFFIXES = {"", ".html", ".json", ".jsonl", ".key", ".lock", ".toml"}
_WEIGHTS = re.compile(r"(?i)\.(?:bin|ckpt|distcp|gguf|h5|msgpack|np[yz]|onnx|pth?|safetensors)")


def ended_runs(root: Root) -> list[RunDir]:
    """This user's runs that are completed, failed or cancelled."""
    wanted = {RunState.COMPLETED, RunState.FAILED, RunState.CANCELLED}
    return [
        run
        for run in runs_under(root)
        if owner_of(run.path, follow_symlinks=False) == os.getuid() and _state(run) in wanted
    ]


def models(run: RunDir) -> list[str]:
    """What may be the only copy of a model, relative to the run's directory. Its program may have saved there too."""
    saves = [item for item in EntryReader(str(run.saves)).read() if item.files and item.folder]
    whole = {item.name for item in saves if not (Path(item.path).is_relative_to(run.path) or damaged(item))}
    found = [*run.exports.glob("[!.]*"), *run.checkpoints.glob("[!.]*")]
    found += [path for path in run.path.glob("protected/kept/*/a*") if path.name not in whole]
    for path in (path for path in run.path.iterdir() if not path.is_symlink()):
        if not (_OWN_FOLDERS.fullmatch(path.name) if path.is_dir() else path.suffix in _OWN_SUFFIXES):
            found.append(path)
        elif path.is_dir() and path.name not in {"checkpoints", "exports", "protected"}:
            found += (item for item in path.rglob("*") if _WEIGHTS.fullmatch(item.suffix))
    return sorted(str(path.relative_to(run.path)) for path in found)


def remove(run: RunDir, *, dry_run: bool) -> int:
    """Returns the bytes that are freed.

    Raises:
        ValueError: the run is in use, or holds files of its program.
        OSError: it cannot be removed.
    """
    if (owner := owner_of(run.path)) != os.getuid():
        raise PermissionError(Message("request.not_owner", run=run.run_id, uid=owner, request="rm"))
    if run.path.is_symlink():
        raise ValueError(Message("removal.link", run=run.run_id, target=run.path.resolve()))
    _refuse_in_use(run)
    _return_moved(run, dry_run=dry_run)
    size = _freed_bytes(run.path)
    if dry_run:
        return size
    lock, deadline = FileLock(run.lock), time.monotonic() + _LOCK_S
    while not lock.acquire(f"ciuic rm, pid {os.getpid()}\n"):
        if time.monotonic() > deadline:
            raise ValueError(Message("removal.locked", run=run.run_id))
        time.sleep(0.1)
    try:
        _refuse_in_use(run)  # it may have been resumed meanwhile
        doomed = run.path.rename(run.path.with_name(f".removed-{run.run_id}-{os.getpid()}"))
    finally:
        lock.release()
    for folder, names, _ in os.walk(doomed):  # protected checkpoints are read-only
        for path in (Path(folder, name) for name in names):
            with contextlib.suppress(OSError):
                if not path.is_symlink():
                    path.chmod(stat.S_IRWXU)
    try:
        shutil.rmtree(doomed)
    except OSError as error:
        raise OSError(Message("removal.incomplete", path=doomed, error=error)) from error
    return size


def _return_moved(run: RunDir, *, dry_run: bool) -> None:
    moved = Moved(str(run.path), ())
    if not dry_run:
        moved.put_back(final=True)
    if left := moved.remaining():
        raise ValueError(Message("removal.moved", run=run.run_id, paths=", ".join(left)))


def _state(run: RunDir) -> RunState:
    """Also of a run that has completed without a supervisor. Unknown if its files cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        if (state := read_journal(run)[1].state).final:
            return state
        seen = snapshot(read(run, time.time(), time.monotonic(), slurm=None), time.time()).state
        return seen if seen and seen is not RunState.UNKNOWN else state
    return RunState.UNKNOWN


def _refuse_in_use(run: RunDir) -> None:
    if locate(run).kind is not Kind.COPY:  # the jobs in a copy's records are its original's
        state, jobs = _state(run), running_jobs(run)
        unmanaged = not jobs and bool(read_journal(run)[1].lost)
        if jobs or not (state.final or unmanaged):
            why = describe(jobs, run) if state.final else label("state", state)
            raise ValueError(Message("removal.active", name=run.run_id, why=why, run=run_arguments(run)))
    root, config, named = Root(path=run.path.parent), run.config.name, os.fsencode(f"{run.path}/")
    for name in sorted(filter(RUN_ID.match, nfs.names(root.path))):
        with contextlib.suppress(OSError):
            status = os.stat(path := f"{root.path}/{name}/{config}")  # noqa: PTH116
            reads = named in _content(path, status.st_ino, status.st_ctime_ns) and name != run.run_id
            if reads and not _state(root.run(name)).final:
                raise ValueError(Message("removal.used_by", run=run.run_id, other=name))


@cache
def _content(path: str, *_version: int) -> bytes:
    """`rm --ended` searches the settings of all runs for each run."""
    return Path(path).read_bytes()


def _freed_bytes(top: Path) -> int:
    """A file with a hard link elsewhere, such as a protected checkpoint, frees nothing."""
    links: Counter[int] = Counter()
    total = 0
    for folder, _, names in os.walk(top):
        for name in names:
            with contextlib.suppress(OSError):
                status = Path(folder, name).lstat()
                links[status.st_ino] += 1
                total += status.st_blocks * 512 * (links[status.st_ino] == status.st_nlink)
    return total
