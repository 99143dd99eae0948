"""The agent's client of the fork server."""

import contextlib
import json
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from ciuic.agent.workers.fork_server import PACKET
from ciuic.system.installation import module_command


class ForkServerClient:
    """Starts and controls one fork server. Once `lost`, it stays so. `worker` numbers are the caller's."""

    def __init__(self, environment: Mapping[str, str], module: str) -> None:
        self.socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in (self.socket, theirs):
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
                end.setsockopt(socket.SOL_SOCKET, option, PACKET)
        self.socket.setblocking(False)
        theirs.set_inheritable(True)
        arguments = [str(os.getpid()), str(theirs.fileno()), *([module] if module else [])]
        command = module_command("ciuic.agent.workers.fork_server", *arguments)
        self.pid = os.posix_spawn(sys.executable, command, dict(environment))
        theirs.close()
        self.ready = False
        self.lost = False

    def send(self, order: Mapping[str, object], descriptors: Sequence[int] = ()) -> None:
        """Give an order. The descriptors that go with it are ours to close afterwards."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # `lost` will be heard
            socket.send_fds(self.socket, [json.dumps(order).encode()], descriptors)

    def signal(self, worker: int, number: signal.Signals) -> None:
        self.send({"order": "signal", "worker": worker, "signal": int(number)})

    def end(self) -> None:
        """Kill all workers; `ended` follows."""
        self.send({"order": "end"})

    def ping(self) -> None:
        """Ask whether it still takes orders; `pong` follows."""
        self.send({"order": "ping"})

    def kill(self) -> None:
        """The last resort for one that does not answer: the kernel ends its workers with it."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Let go; it ends by itself when it sees that."""
        self.socket.close()

    def events(self) -> list[dict[str, Any]]:
        """What has been reported since the last call, each named by its key `event`.

        `ready`: it takes orders. `why_not_warm`: why workers are better started from scratch, or "".
        `started`: `worker` has this `pid`.
        `exited`: `worker` has ended with `code`. `ordered`: our own kill ended it.
        `ended`: all workers and their descendants are gone, as ordered.
        `pong`: the answer to `ping`.
        `lost`: it is dead, and its workers are dying with it.
        """
        found: list[dict[str, Any]] = []
        while not self.lost:
            try:
                data = self.socket.recv(PACKET)
            except BlockingIOError:
                break
            except ConnectionResetError:
                data = b""
            self.lost = not data
            found.append(json.loads(data) if data else {"event": "lost"})
            self.ready |= found[-1]["event"] == "ready"
        return found
