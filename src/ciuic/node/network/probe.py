"""Measure TCP throughput between two nodes, to choose between networks with the same advertised rate.

One node runs a `Sink` on the address in question, the other one sends from its own address on the same network.
"""

import contextlib
import socket
import socketserver
import threading
import time
import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from ciuic.messages import Message, join
from ciuic_hook.shared.background import Background

STREAMS = 2
BYTES = 64 << 20  # of all streams together
LIMIT_S = 2.0  # a slow link is known long before it has carried all of them
_CHUNK = 1 << 18
# Two links are told apart only by more than what one and the same link varies.
CLEARLY_FASTER = 1.25


@dataclass(frozen=True, kw_only=True)
class Measured:
    """`bits_per_s` is what arrived; 0 with a `problem` when nothing could be sent."""

    bits_per_s: float
    problem: str = ""


class _Counter(socketserver.BaseRequestHandler):
    """Reads one stream. At its end, the count goes back: only that shows that all of it arrived."""

    server: "_Server"

    def handle(self) -> None:
        count = 0
        with contextlib.suppress(OSError):
            while received := self.request.recv_into(self.server.discarded):
                count += received
            self.request.sendall(count.to_bytes(8, "big"))


class _Server(socketserver.ThreadingTCPServer):
    """Serves one address, from its creation until `close`."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, address: str) -> None:
        self.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        super().__init__((address, 0), _Counter)
        self.discarded = bytearray(_CHUNK)
        self._connections = weakref.WeakSet[socket.socket]()
        threading.Thread(target=self.serve_forever, name="network probe", daemon=True).start()

    def get_request(self) -> tuple[socket.socket, object]:
        connection, peer = super().get_request()
        self._connections.add(connection)
        return connection, peer

    def close(self) -> None:
        self.socket.shutdown(socket.SHUT_RDWR)  # otherwise `shutdown` waits for the next poll
        self.shutdown()
        self.server_close()
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class Sink:
    """Takes bytes from anybody and counts them, in threads, until it is closed. Sends nothing but the count."""

    def __init__(self, addresses: Iterable[str]) -> None:
        """Listens from now on. `ports`: where; an address that cannot be listened at is not among them."""
        self._servers = list[_Server]()
        self.ports = dict[str, int]()
        for address in addresses:
            with contextlib.suppress(OSError):
                self._servers.append(server := _Server(address))
                self.ports[address] = server.server_address[1]

    def close(self) -> None:
        """Take no more."""
        for server in self._servers:
            server.close()


def throughput(
    local: str, remote: str, port: int, *, size: int = BYTES, limit_s: float = LIMIT_S
) -> Measured:
    """Send from the local address to a sink; no longer than the limit and a little for what is under way."""
    start = time.monotonic()
    send = partial(_send, local, remote, port, size // STREAMS, start + limit_s)
    streams = [Background(send, "network probe") for _ in range(STREAMS)]
    results = [stream.result() for stream in streams]
    elapsed = time.monotonic() - start
    arrived = sum(item for item in results if isinstance(item, int))
    problems = [item for item in results if isinstance(item, str)]
    return Measured(bits_per_s=arrived * 8 / elapsed, problem=join(dict.fromkeys(problems)))


def _send(local: str, remote: str, port: int, size: int, deadline: float) -> int | str:
    """Bytes that arrived, or why none did."""
    data = memoryview(bytes(_CHUNK))
    try:
        patience = max(0.1, deadline - time.monotonic())
        with socket.create_connection((remote, port), timeout=patience, source_address=(local, 0)) as out:
            left = size
            while left > 0 and time.monotonic() < deadline:
                left -= out.send(data[: min(left, _CHUNK)])
            out.shutdown(socket.SHUT_WR)
            out.settimeout(10.0)  # what is in the buffers still has to go through a slow link
            answer = out.recv(8, socket.MSG_WAITALL)
        return (
            int.from_bytes(answer, "big")
            if len(answer) == 8
            else Message("network.probe_closed", remote=remote)
        )
    except OSError as error:
        return Message("network.probe_failed", remote=remote, local=local, error=error)


def fastest(measured: Mapping[str, Measured], standing: str) -> tuple[str, str]:
    """Which of these to take and why. The one that stands keeps its place unless another is clearly faster. Pure."""
    best = max(measured, key=lambda name: measured[name].bits_per_s)
    mine = measured.get(standing, Measured(bits_per_s=0.0))
    rates = {name: item.problem or f"{item.bits_per_s / 1e9:.2f} Gb/s" for name, item in measured.items()}
    results = join((join(pair, "space") for pair in rates.items()), "comma")
    if best != standing and measured[best].bits_per_s > mine.bits_per_s * CLEARLY_FASTER:
        return best, Message("network.probe_faster", network=best, results=results)
    return standing, Message("network.probe_kept", network=standing, results=results)
