"""Starts a snapshot server and exchanges lines with it. Nothing here waits."""

import contextlib
import json
import os
import socket
from dataclasses import asdict

from contract.installation import module_command
from contract.messages import restore_codes
from contract.snapshots.wire import Fields
from slurm.agent.child import Child
from slurm.agent.snapshots.plan import Settings


class ServerProcess:
    """Workers can connect to `address`, an abstract Unix socket, as soon as this exists."""

    def __init__(self, settings: Settings, address: str, waiting: socket.socket | None = None) -> None:
        """`waiting`: the socket at `address`, if it listens already."""
        self._commands, theirs = socket.socketpair()
        self._commands.setblocking(False)
        self._unsent = b""
        with contextlib.ExitStack() as cleanup, theirs:
            cleanup.enter_context(self._commands)
            with waiting or _listen(address) as listener:
                keep = (listener.fileno(), theirs.fileno())
                arguments = (os.getpid(), *keep, json.dumps(asdict(settings)))
                command = module_command("slurm.agent.snapshots.server", *arguments)
                self.child = Child(command, keep=keep, errors=True)
            cleanup.pop_all()

    def send(self, command: Fields) -> None:
        self._unsent += json.dumps(command).encode() + b"\n"
        self._push()

    def lines(self) -> list[Fields]:
        """What the server has reported since the last call."""
        self._push()
        found = []
        for line in self.child.lines():
            with contextlib.suppress(ValueError):  # cut off by its death
                found.append(restore_codes(json.loads(line)))
        return found

    def end(self) -> None:
        self._commands.close()
        self.child.end()

    def _push(self) -> None:
        if self._unsent:
            with contextlib.suppress(OSError):  # it is busy, or its end will be seen
                self._unsent = self._unsent[self._commands.send(self._unsent) :]


def _listen(address: str) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("\0" + address)
        listener.listen(1024)
        return listener.dup()
