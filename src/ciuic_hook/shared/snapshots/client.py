"""A worker's connection to the snapshot server of its node."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from ciuic_hook.shared.snapshots.wire import Channel, Fields, SnapshotError, same_user

SOCKET_VARIABLE = "CIUIC_SNAPSHOT_SOCKET"
"""Where a worker finds its node's snapshot server; unset if there is none."""
TRAINING_VARIABLE = "CIUIC_TRAINING"  # which of a script's trainings a client belongs to
SILENCE_S = 10.0  # a working server shows a sign of life several times a second
_POLL_S = 0.25
_Self = TypeVar("_Self", bound="Client")


class Reason(str):  # noqa: SLOT000
    """Why there is no snapshot, by its code in ciuic's message catalog, which a user's environment lacks."""

    code: str
    args: Mapping[str, str]


def coded_reason(code: str, /, **facts: object) -> str:
    reason = Reason(" ".join([code, *map(str, facts.values())]))
    reason.code, reason.args = code, {name: str(value) for name, value in facts.items()}
    return reason


def coded(text: str) -> Fields:
    """What the agent needs to put a `Reason` into words."""
    return {"code": text.code, "args": text.args} if isinstance(text, Reason) else {}


class Client:
    """One rank's connection. Any thread may call it; every method raises SnapshotError and nothing else."""

    _channel_type: type[Channel] = Channel
    _reason: Callable[..., str] = staticmethod(coded_reason)
    moved_bytes: int
    """Grows while a long request advances; another thread may read it."""
    waiting: Callable[[], None]
    """Called several times a second, in the caller's thread, while a request takes long. No request takes for ever."""
    load: Fields
    """What the server spent on the last sealed part: `cpu_s` of its `cores`, and the `rest_s` that its caps ask for."""

    def __init__(self, address: str, rank: int, generation: int, training: str = "") -> None:
        self.moved_bytes, self.load = 0, {}
        self.waiting = lambda: None
        self._address = address
        self._caller = {"rank": rank, "generation": generation, "training": training}
        self._committed = ""
        self._unusable = ""
        self._idle: list[Channel] = []  # one per concurrent call, so that no thread waits for another
        self._lock = threading.Lock()

    @classmethod
    def connect(cls: type[_Self], environment: Mapping[str, str], rank: int) -> _Self | None:  # noqa: PYI019
        """None if the agent offers no server."""
        address = environment.get(SOCKET_VARIABLE)
        generation = int(environment.get("CIUIC_GENERATION", "0"))
        return cls(address, rank, generation, environment.get(TRAINING_VARIABLE, "")) if address else None

    @classmethod
    def failure(cls, error: Exception) -> str:
        """The reason for `switch_off` after an error in the rank."""
        return cls._reason("snapshot_trainer.failed", error=f"{type(error).__name__}: {error}"[:200])

    def begin(self, name: str, sizes: Mapping[str, int], *, keep: str, reserve: int = 0) -> dict[str, int]:
        """Descriptors of memory files for this rank's part of a snapshot, each at least that large and allocated.

        The caller fills them, sets their exact size with `ftruncate`, and closes the descriptors. A file keeps its
        content from its last use, and its inode tells whether the caller has mapped it before. Every snapshot but
        `name` and `keep` is given up, on this node and, at replication, on its peer. `keep` is complete on all nodes.
        `reserve`: the bytes that must stay free for this rank's own saves and loads.
        """
        _, descriptors = self._ask("begin", name=name, sizes=dict(sizes), keep=keep, reserve=reserve)
        return dict(zip(sizes, descriptors))

    def commit_part(self, name: str, manifest: Fields) -> None:
        """This rank's part is complete, and counts even if the rank dies now. Checksums and replication follow."""
        self._ask("commit", name=name, manifest=manifest)
        self._committed = name

    def sealed(self, wait_s: float) -> bool:
        """Whether, within this time, the last committed part has its checksums and its replication has ended."""
        if not (name := self._committed):
            return True
        reply, _ = self._ask("sealed", name=name, wait_s=wait_s)
        self.load = reply.get("load", {})
        return bool(reply["sealed"])

    def await_off(self, wait_s: float) -> str:
        """Why the server takes no more snapshots; empty if it still does after this time."""
        return str(self._ask("await_off", wait_s=wait_s)[0]["reason"])

    def wake(self) -> None:
        """Have the agent start the server, without waiting for it."""
        self._dial().close()

    def find_newest(self, **criteria: object) -> Fields:
        """Rank 0: the newest complete, intact snapshot on any node, if the reply has a `name`."""
        return self._ask("find", **{"bounds": {}, "skip_windows": [], **criteria})[0]

    def open_file(self, name: str, file: str, holders: Sequence[str]) -> int:
        """A descriptor of a verified copy of the file, fetched once per node if need be. Unchanged while open or mapped."""
        return self._ask("open", name=name, file=file, holders=holders)[1][0]

    def free(self) -> None:
        """Give up the node's snapshots, which are older than a checkpoint. A later `begin` allocates anew."""
        self._ask("free")

    def switch_off(self, reason: str) -> None:
        """No more snapshots in this generation: free the node's memory and report the reason, unless one is known."""
        self._ask("switch_off", reason=reason, **coded(reason))

    def close(self) -> None:
        with self._lock:
            self._unusable = self._unusable or self._reason("snapshot_server.closed")
            while self._idle:
                self._idle.pop().close()

    def _ask(self, operation: str, **fields: object) -> tuple[Fields, list[int]]:
        with self._lock:
            if self._unusable:
                raise SnapshotError(self._unusable)
            channel = self._idle.pop() if self._idle else None
        reusable = False
        try:
            channel = channel or self._dial()
            channel.send({"op": operation, **self._caller, **fields})
            reply = channel.reply(self._count)
            reusable = True
            return reply, channel.take_descriptors()
        except (TimeoutError, socket.timeout):  # no later call waits for it again
            self._unusable = self._reason("snapshot_server.silent", seconds=SILENCE_S)
            raise SnapshotError(self._unusable) from None
        except (OSError, TypeError, ValueError) as error:
            raise SnapshotError(self._reason("snapshot_server.unreachable", error=error)) from error
        finally:
            if channel is not None:
                self._put_back(channel, reusable=reusable)

    def _put_back(self, channel: Channel, *, reusable: bool) -> None:
        with self._lock:
            if reusable and not self._unusable:
                self._idle.append(channel)
            else:
                channel.close()

    def _dial(self) -> Channel:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(SILENCE_S)
            connection.connect("\0" + self._address)
            if not same_user(connection):
                raise PermissionError("the socket belongs to another user")
            channel = self._channel_type(connection.dup())
        channel.before_receive = self._await_message
        return channel

    def _await_message(self, connection: socket.socket) -> None:
        """Counts rounds, so time in which the job is suspended is no silence."""
        readable = select.poll()
        readable.register(connection, select.POLLIN)
        for _ in range(max(1, round(SILENCE_S / _POLL_S))):
            if readable.poll(_POLL_S * 1000):
                return
            self.waiting()
        raise TimeoutError

    def _count(self, moved: int) -> None:
        with self._lock:
            self.moved_bytes += moved
        self.waiting()
