"""One supervisor per user and root: a lock, an epoch and a counter (design rule 4).

The flock says who lives on this machine. The counter says it across machines, where flock may not reach. The
epoch makes a holder harmless that was stopped, overtaken and wakes up: it is checked before every effect.
"""

import contextlib
import json
import os
import socket
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from ciuic.formats import privacy
from ciuic.formats.decoding import read_record
from ciuic.formats.layout import Root, RunDir, SupervisorDir
from ciuic.messages import Message, join
from ciuic.supervisor.adapters.disk import describe, is_disk_error, probe
from ciuic.system import files, nfs
from ciuic.system.machine import boot_id, is_here, pid_namespace
from ciuic.system.mounts import mount_of, on_local_disk

STILL_S = 60.0
_POLL_S = 0.5
_FRESH_S = 5.0
_FUSE_CACHE_S = 1.5
WANTED = "wanted"  # a file beside the lock: a supervisor waits for the command that holds it


class RefusedError(RuntimeError):
    """Somebody else supervises this root; the message says who, and what can be done."""


class OvertakenError(RuntimeError):
    """A newer supervisor took over; nothing may be written any more."""


@dataclass(frozen=True, kw_only=True)
class Holder:
    """Who holds (or held) the lock, as the lock file says.

    `command`: a person's command that does its work alone and then lets go (`pause`); "" is a supervisor.
    """

    host: str
    boot: str
    pid: int
    epoch: int
    since: float
    command: str = ""
    namespace: int = 0  # of the pid

    def __str__(self) -> str:
        since = datetime.fromtimestamp(self.since, tz=UTC).strftime("%Y-%m-%d %H:%M:%SZ")
        process = Message("daemon.lock_holder", pid=self.pid, host=self.host, since=since)
        return join([self.command and f"`ciuic {self.command}`", process], "comma")


def read_holder(path: Path) -> Holder | None:
    """The content of the lock file; None when there is none that can be understood."""
    with contextlib.suppress(ValueError):
        return read_record(Holder, path)
    return None


class Leadership:
    """A supervisor's exclusive claim on a root, from `take` to `release`. `check` raises once it is overtaken."""

    obstacle: OSError | None = None  # see `DeferredLeadership`

    def __init__(self, place: SupervisorDir, lock: files.FileLock, holder: Holder) -> None:
        self._place, self._lock, self.holder = place, lock, holder
        self._counter = 0
        self._beat = nfs.open_shared(place.beat, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        self.beat()

    @property
    def epoch(self) -> int:
        return self.holder.epoch

    def beat(self) -> None:
        """Move the counter: we are alive."""
        self._counter += 1
        try:
            os.pwrite(self._beat, f"{self._counter:020d}\n".encode(), 0)
            os.fsync(self._beat)
        except OSError as error:  # alerts must go on; nobody can create the next epoch on this disk either
            if not is_disk_error(error):
                raise

    def holds(self) -> bool:
        """Whether we are still the newest: the lock file names us, and nobody created the next epoch."""
        if nfs.exists(self._place.epoch(self.epoch + 1)):
            return False
        return read_holder(self._place.lock) == self.holder

    def check(self) -> None:
        """Before every effect.

        Raises:
            OvertakenError: a newer supervisor took over (or the lock file is gone).
        """
        if self.holds():
            return
        newest = read_holder(self._place.epoch(self.epoch + 1)) or read_holder(self._place.lock)
        who = (
            Message("daemon.other_supervisor", holder=newest) if newest else Message("daemon.unknown_holder")
        )
        raise OvertakenError(Message("daemon.overtaken", epoch=self.epoch, holder=who))

    def release(self) -> None:
        """A clean end: without a beat the next one need not wait."""
        if self.holds():
            with contextlib.suppress(OSError):  # a read-only disk
                self._place.beat.unlink()
        os.close(self._beat)
        self._lock.release()


class DeferredLeadership:
    """Leadership delayed by a full disk. Each `beat` retries; until one succeeds, only alerts are sent."""

    def __init__(self, root: Root, error: OSError, acquire: Callable[[], Leadership]) -> None:
        self._root, self._acquire = root, acquire
        self._held: Leadership | None = None
        self.obstacle: OSError | None = error

    @property
    def epoch(self) -> int:
        return self._held.epoch if self._held else 0

    def beat(self) -> None:
        """Raises OvertakenError if another supervisor was quicker."""
        if self._held is not None:
            self._held.beat()
        elif probe(self._root.path) is None:
            try:
                self._held, self.obstacle = self._acquire(), None
            except RefusedError as error:
                raise OvertakenError(*error.args) from error
            except OSError as error:
                self.obstacle = error if is_disk_error(error) else self.obstacle

    def check(self) -> None:
        if self._held is not None:
            self._held.check()

    def release(self) -> None:
        if self._held is not None:
            self._held.release()


AnyLeadership = Leadership | DeferredLeadership


def take_or_defer(root: Root, acquire: Callable[[], Leadership], say: Callable[[str], None]) -> AnyLeadership:
    """`acquire`, or a stand-in while the root cannot be written.

    Raises:
        RefusedError: somebody else supervises it.
    """
    try:
        return acquire()
    except OSError as error:
        if not is_disk_error(error):
            raise
        if holder := current_holder(root):
            raise RefusedError(_alive_sentence(root, holder)) from error
        say(Message("disk.no_lock", problem=describe(root.path, error)))
        return DeferredLeadership(root, error, acquire)


def take(
    root: Root,
    *,
    takeover: bool = False,
    command: str = "",
    patience_s: float = 0.0,
    say: Callable[[str], None] = lambda _: None,
    wait: Callable[[float], object] = time.sleep,
) -> Leadership:
    """Become the supervisor of this root and user; for the time of one command where it is named.

    `patience_s`: for so long a command of somebody else is waited for, which `say` is told; a supervisor never ends by
    itself.

    Raises:
        RefusedError: somebody else is.
    """
    place = privacy.make_supervisor_dir(root)
    lock = files.FileLock(place.lock)
    _acquire(root, lock, patience_s, say, wait)
    try:
        (place.path / WANTED).unlink(missing_ok=True)
        former = read_holder(place.lock)
        if (
            former
            and not is_here(former.host, former.boot, former.namespace)
            and mount_of(root.path).kind.startswith("fuse")
        ):
            wait(_FUSE_CACHE_S)  # until this mount shows its last writes
        if former is not None and not takeover and former.boot != boot_id():
            _wait_until_still(root, place, former, wait)
        return _with_next_epoch(root, place, lock, command, time.time())
    except BaseException:
        lock.release()
        raise


def current_holder(root: Root) -> Holder | None:
    """Who supervises this root now, None when nobody is seen to. Changes nothing."""
    place = root.supervisor(os.getuid())
    try:
        if files.lock_is_held(place.lock):
            return read_holder(place.lock)
        holder = read_holder(place.lock) if RunDir(path=root.path).config.exists() else None
        return holder if holder and _beats_elsewhere(place, holder) else None
    except OSError:
        return None


def _beats_elsewhere(place: SupervisorDir, holder: Holder) -> bool:
    """A run's own supervisor is on one of its nodes, whose locks may not reach this machine."""
    if is_here(holder.host, holder.boot, holder.namespace) or (
        holder.boot == boot_id() and on_local_disk(place.path)
    ):
        return False
    return bool(_counter(place)) and abs(time.time() - place.beat.stat().st_mtime) < _FRESH_S


def _wait_until_still(
    root: Root, place: SupervisorDir, former: Holder, wait: Callable[[float], object]
) -> None:
    """The former holder was on another host (or before a boot): its flock may not reach us, its counter does.

    The time is counted in our own waits, never by the other host's clock. No counter: it ended cleanly.
    """
    first, waited = _counter(place), 0.0
    while (now := _counter(place)) and waited < STILL_S:
        wait(_POLL_S)
        waited += _POLL_S
        if now != first:
            raise RefusedError(Message("daemon.remote_lock", holder=_alive_sentence(root, former)))


def _acquire(
    root: Root,
    lock: files.FileLock,
    patience_s: float,
    say: Callable[[str], None],
    wait: Callable[[float], object],
) -> None:
    """Take the lock, after waiting for a command where there is patience."""
    waited, told = 0.0, False
    while not lock.acquire():
        holder = read_holder(lock.path)
        # Whoever has just taken it has not written its name yet: the first one read may be its predecessor's.
        by_command = waited == 0 or (holder is not None and holder.command)
        if waited >= patience_s or not by_command:
            raise RefusedError(_alive_sentence(root, holder))
        if holder is not None and holder.command:
            with contextlib.suppress(OSError):
                lock.path.with_name(WANTED).touch()
        if waited and not told:
            say(Message("daemon.await_command", holder=_alive_sentence(root, holder)))
            told = True
        wait(_POLL_S)
        waited += _POLL_S


def _counter(place: SupervisorDir) -> bytes:
    return files.read_bytes(place.beat) or b""


def _with_next_epoch(
    root: Root, place: SupervisorDir, lock: files.FileLock, command: str, now: float
) -> Leadership:
    number = 1 + max((_number(path.name) for path in place.path.iterdir()), default=0)
    holder = Holder(
        host=socket.gethostname(),
        boot=boot_id(),
        pid=os.getpid(),
        epoch=number,
        since=now,
        command=command,
        namespace=pid_namespace(),
    )
    text = json.dumps(asdict(holder)).encode()
    if not files.create_file(place.epoch(number), text + b"\n"):
        raise RefusedError(Message("daemon.simultaneous_start", root=root.path))
    descriptor = nfs.open_shared(
        place.lock, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC
    )  # in place: the flock is on this inode
    try:
        os.write(descriptor, text)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return Leadership(place, lock, holder)


def _number(name: str) -> int:
    digits = name.removeprefix("epoch-")
    return int(digits) if digits != name and digits.isdecimal() else 0


def _alive_sentence(root: Root, holder: Holder | None) -> str:
    who = str(holder) if holder else Message("daemon.unknown_holder")
    if holder and holder.command:
        return Message("daemon.root_locked", root=root.path, holder=who)
    return Message("daemon.already_running", root=root.path, holder=who)
