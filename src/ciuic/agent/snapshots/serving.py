"""Serves the requests of a connection, and shows the callers of long requests that they advance."""

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from ciuic.agent.snapshots.buffers import Buffer
from ciuic.agent.snapshots.store import Copy
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message
from ciuic.system.masking import first_words

_TICK_S = 0.25


@dataclass(frozen=True)
class Reply:
    """`buffers` go with it as descriptors, and the content of `stream` follows it."""

    fields: Fields = field(default_factory=dict)
    buffers: Sequence[Buffer] = ()
    stream: Copy | None = None


def spawn(target: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=target, args=arguments, daemon=True).start()


class Progress:
    """Bytes moved by this server (`own`), and also by servers that it waits for (`total`).

    Peers are told only `own`, or two servers that wait for each other would see progress for ever.
    """

    def __init__(self) -> None:
        self.own = self.total = 0
        self._counting = threading.Lock()
        self._ticking = threading.Lock()
        self._waiting: dict[Channel, tuple[bool, int]] = {}  # whether it is told the total; the last count
        spawn(self._tick)

    def moved(self, count: int) -> None:
        with self._counting:
            self.own += count
            self.total += count

    def moved_elsewhere(self, count: int) -> None:
        with self._counting:
            self.total += count

    @contextlib.contextmanager
    def shown_to(self, channel: Channel, *, total: bool) -> Iterator[None]:
        with self._ticking:
            self._waiting[channel] = (total, self.total if total else self.own)
        try:
            yield
        finally:
            with self._ticking:
                del self._waiting[channel]

    def _tick(self) -> None:
        while True:
            time.sleep(_TICK_S)
            with self._ticking:
                for channel, (total, told) in self._waiting.items():
                    count = self.total if total else self.own
                    with contextlib.suppress(OSError):
                        if is_ready(channel.socket, select.POLLOUT, 0):
                            channel.send({"moved": count - told})
                            self._waiting[channel] = (total, count)


def serve(
    channel: Channel,
    handle: Callable[[Fields, Channel], Reply],
    progress: Progress,
    sees_total: Callable[[Fields], bool],
) -> None:
    """Until the connection ends or fails. A fault in one request ends only its connection."""
    with contextlib.closing(channel), contextlib.suppress(OSError, TypeError, ValueError):
        while is_ready(channel.socket, select.POLLIN, None):
            request = channel.receive()
            try:
                with progress.shown_to(channel, total=sees_total(request)):
                    reply = handle(request, channel)
            except SnapshotError as error:
                reply = Reply({"error": error.args[0]})
            except Exception as error:  # the caller reports it
                text = first_words(repr(error), 200)
                channel.send({"error": Message("snapshot_server.request_failed", error=text)})
                return
            channel.send(reply.fields, [buffer.descriptor for buffer in reply.buffers])
            if reply.stream is not None:
                reply.stream.buffer.send(channel.socket, reply.stream.size, progress.moved)
            del reply  # an idle connection must not keep memory alive


def is_ready(connection: socket.socket, event: int, timeout_ms: int | None) -> bool:
    poll = select.poll()
    poll.register(connection, event)
    return bool(poll.poll(timeout_ms))
