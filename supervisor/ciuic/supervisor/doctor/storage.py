"""Checks of the runs' file system: locks, exclusive creation, latency, clock skew and free space."""

import contextlib
import os
import secrets
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from ciuic.messages import Message
from ciuic.supervisor.adapters.lag import is_network_kind
from ciuic.supervisor.doctor.finding import Finding, State, checked, failure, ok, warning
from ciuic.system.files import FileLock, create_file, lock_is_held, replace_file
from ciuic.system.mounts import MountEntry, mount_of

_TRIES = 5
_SLOW_S = 0.25
_LITTLE = 50 << 30
_TOO_LITTLE = 1 << 30
_CLOCK_S = 5.0


@dataclass(frozen=True, kw_only=True)
class StorageSeen:
    """Seconds are medians. `problem`: what could not be done there; the rest is then not known."""

    root: str
    exists: bool
    mount: MountEntry
    problem: str = ""
    locks: bool = True
    links: bool = True
    fsync_s: float = 0.0
    rename_s: float = 0.0
    clock_s: float = 0.0
    free: int = 0
    free_inodes: int = 0
    inodes: int = 0


def measure_storage(root: Path) -> StorageSeen:
    """Writes one small directory beside the runs (in the nearest existing parent of a root to come), and removes it."""
    place = next(parent for parent in (root, *root.parents) if parent.is_dir())
    mount, exists = mount_of(place), place == root
    try:
        room = os.statvfs(place)
        with _folder(place) as folder:
            fsync_s, rename_s = _timed(lambda: _synced(folder)), _timed(lambda: _renamed(folder))
            replace_file(folder / "whole", b"x")
            return StorageSeen(
                root=str(root),
                exists=exists,
                mount=mount,
                locks=_locks(folder),
                links=_links(folder),
                fsync_s=fsync_s,
                rename_s=rename_s,
                clock_s=_clock(folder),
                free=room.f_bavail * room.f_frsize,
                free_inodes=room.f_favail,
                inodes=room.f_files,
            )
    except OSError as error:
        return StorageSeen(root=str(root), exists=exists, mount=mount, problem=str(error))


def judge_storage(seen: StorageSeen) -> list[Finding]:
    """What was measured, in findings."""
    if seen.problem:
        return [
            _place(seen),
            failure("storage.write", f"{seen.root}: {seen.problem}", "doctor.unwritable"),
        ]
    return [
        _place(seen),
        _locking(seen),
        _linking(seen),
        _latency("storage.fsync", Message("doctor.fsync"), seen.fsync_s),
        _latency("storage.rename", Message("doctor.rename"), seen.rename_s),
        _clocks(seen.clock_s),
        _room(seen),
    ]


def _place(seen: StorageSeen) -> Finding:
    kind = seen.mount.kind or Message("doctor.unknown_file_system")
    root = seen.root if seen.exists else Message("doctor.root_not_created", root=seen.root)
    if is_network_kind(seen.mount.kind):
        what = Message("doctor.shared_storage", root=root, kind=kind)
        why = Message("doctor.nfs_why") if seen.mount.kind.startswith("nfs") else ""
    else:
        what, why = Message("doctor.local_storage", root=root, kind=kind), Message("doctor.local_storage_why")
    return Finding(id="storage.kind", state=State.OK, what=what, why=why)


def _locking(seen: StorageSeen) -> Finding:
    options = set(seen.mount.options)
    local = sorted(options & {"localflock", "noflock", "nolock", "local_lock=all", "local_lock=flock"})
    if not seen.locks:
        return failure("storage.lock", Message("doctor.locks_broken"), "doctor.locks_broken")
    if local:
        return warning(
            "storage.lock", Message("doctor.locks_local", options=", ".join(local)), "doctor.locks_local"
        )
    return ok("storage.lock", Message("doctor.locks_ok"))


def _linking(seen: StorageSeen) -> Finding:
    if seen.links:
        return ok("storage.create", Message("doctor.create_ok"))
    return failure("storage.create", Message("doctor.create_broken"), "doctor.create")


def _latency(id_: str, what: str, seconds: float) -> Finding:
    text = Message("doctor.latency", operation=what, ms=seconds * 1000, count=_TRIES)
    return checked(id_, text, "doctor.latency", warn=seconds > _SLOW_S)


def _clocks(seconds: float) -> Finding:
    if abs(seconds) <= _CLOCK_S:
        return ok("storage.clock", Message("doctor.clock_skew", seconds=round(seconds, 1) + 0.0))
    return warning("storage.clock", Message("doctor.clock_skew", seconds=seconds), "doctor.clock_skew")


def _room(seen: StorageSeen) -> Finding:
    text = Message("doctor.free_space", gib=seen.free / 2**30)
    few = seen.inodes > 0 and seen.free_inodes < 10_000
    if seen.free >= _LITTLE and not few:
        return ok("storage.space", text)
    what = Message("doctor.few_inodes", space=text, count=seen.free_inodes) if few else text
    if seen.free < _TOO_LITTLE:
        return failure("storage.space", what, "doctor.space")
    return warning("storage.space", what, "doctor.space")


@contextlib.contextmanager
def _folder(place: Path) -> Iterator[Path]:
    folder = place / f".doctor-{os.getpid()}-{secrets.token_hex(4)}"
    folder.mkdir()
    try:
        yield folder
    finally:
        for path in folder.iterdir():
            path.unlink(missing_ok=True)
        folder.rmdir()


def _timed(act: Callable[[], None]) -> float:
    taken = []
    for _ in range(_TRIES):
        began = time.monotonic()
        act()
        taken.append(time.monotonic() - began)
    return statistics.median(taken)


def _synced(folder: Path) -> None:
    descriptor = os.open(folder / "synced", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        os.pwrite(descriptor, bytes(4096), 0)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _renamed(folder: Path) -> None:
    (folder / "from").touch()
    (folder / "from").rename(folder / "to")


def _locks(folder: Path) -> bool:
    """Whether a child process sees that we hold a lock."""
    lock = FileLock(folder / "lock")
    if not lock.acquire():
        return False
    try:
        child = os.fork()
        if child == 0:
            os._exit(0 if lock_is_held(lock.path) else 1)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    finally:
        lock.release()


def _links(folder: Path) -> bool:
    try:
        return create_file(folder / "once", b"1") and not create_file(folder / "once", b"2")
    except OSError:
        return False


def _clock(folder: Path) -> float:
    (folder / "stamp").write_bytes(b"x")
    return (folder / "stamp").stat().st_mtime - time.time()
