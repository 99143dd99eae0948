"""The location of the progress records: shared memory, one directory per generation."""

import contextlib
import functools
import os
import shutil
from pathlib import Path

from ciuic.formats.layout import RunDir, tag
from ciuic.messages import Message
from ciuic.system.process_tree import read_process
from ciuic_hook.shared.process_role import AGENT_PREFIX
from ciuic_hook.shared.record import read_records
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.access import tighten

_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - the directory of our user in it is private
_name_of = functools.cache(unique_name)  # an agent may outlive its run directory


def page_directory(run: RunDir, attempt: int, generation: int) -> Path:
    return run_directory(run) / tag(attempt, generation)


def pages_of(run: RunDir, attempt: int, node: str) -> list[tuple[int, Path]]:
    """(local rank, progress record) of this node's workers in this attempt, of the newest generation that has any."""
    found: dict[int, Path] = {}
    for directory in sorted(run_directory(run).glob(f"{tag(attempt, 0)[:-4]}*")):
        for path in directory.glob(f"{node}-*"):
            local_rank = path.name.removeprefix(f"{node}-")
            if local_rank.isdecimal():
                found[int(local_rank)] = path
        running = (record for record in read_records(str(directory), node) if record.exit_code is None)
        found |= {record.local_rank: Path(record.page) for record in running}
    return sorted(found.items())


def make_page_directory(run: RunDir, attempt: int, generation: int) -> Path:
    """The directory for this generation's progress records, closed to other users.

    Raises:
        PermissionError: somebody else has put a directory of that name there.
    """
    make_user_directory()
    directory = page_directory(run, attempt, generation)
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def keep_page_directory(run: RunDir, attempt: int, generation: int, node: str) -> None:
    """Make the directory with a file of this node in it, so that another agent on this machine does not remove it."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            (make_page_directory(run, attempt, generation) / f"{node}-agent").touch()
            return


def hook_directory(run: RunDir, attempt: int) -> Path:
    """Where the start-up hook is installed: the same path on every node."""
    return run_directory(run) / f"hook-{attempt}"


def remove_hook(run: RunDir, attempt: int) -> None:
    """Remove the hook of this attempt and of earlier ones, unless another agent on this machine still uses it."""
    for folder in run_directory(run).glob("hook-*"):
        if int(folder.name.removeprefix("hook-")) <= attempt:
            (folder / f"{AGENT_PREFIX}{os.getpid()}").unlink(missing_ok=True)
            pids = [path.name.removeprefix(AGENT_PREFIX) for path in folder.glob(f"{AGENT_PREFIX}*")]
            if not any((agent := read_process(int(pid))) and agent.alive for pid in pids if pid.isdecimal()):
                shutil.rmtree(folder, ignore_errors=True)


def remove_pages(run: RunDir, node: str, *, but: Path | None = None) -> None:
    """Remove this node's progress records of all generations, but not those of a local run's other agents."""
    for directory in run_directory(run).glob("a*-g*"):
        if directory == but:
            continue
        for page in directory.glob(f"{node}-*"):
            page.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            directory.rmdir()
    with contextlib.suppress(OSError):
        run_directory(run).rmdir()


def _user_directory() -> Path:
    return _SHARED_MEMORY / f"ciuic-{os.getuid()}"


def make_user_directory() -> Path:
    user = _user_directory()
    user.mkdir(mode=0o700, exist_ok=True)
    if user.stat().st_uid != os.getuid():
        raise PermissionError(Message("agent.foreign_directory", path=user))
    tighten(str(user))  # after a removal, a rank may have created it as a parent
    return user


def run_directory(run: RunDir) -> Path:
    return _user_directory() / _name_of(run.path)
