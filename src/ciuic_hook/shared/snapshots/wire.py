"""Requests and replies between workers and snapshot servers: JSON objects with a length prefix."""

from __future__ import annotations

import json
import os
import socket
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Fields = dict[str, Any]

_LENGTH = struct.Struct("!I")
_CREDENTIALS = struct.Struct("iII")
_MAX_BYTES = 64 << 20
_MAX_DESCRIPTORS = 250  # per message; the kernel allows 253


class SnapshotError(Exception):
    """The server is gone, does not answer or refuses. The only argument is a message that says why."""


class Channel:
    """One connection. After an OSError or a ValueError it is out of step and must be closed.

    While a request is served, messages with the key `moved` show that the server lives, and how many bytes it has moved.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.before_receive: Callable[[socket.socket], None] = lambda _: None
        self._descriptors: list[int] = []
        self._sending = threading.Lock()

    def send(self, fields: Mapping[str, Any], descriptors: Sequence[int] = ()) -> None:
        while len(descriptors) > _MAX_DESCRIPTORS:
            self.send({"moved": 0}, descriptors[:_MAX_DESCRIPTORS])
            descriptors = descriptors[_MAX_DESCRIPTORS:]
        body = json.dumps(self._encode(fields)).encode()
        with self._sending:
            body = self._wrap(body)
            frame = _LENGTH.pack(len(body)) + body
            sent = socket.send_fds(self.socket, [frame], descriptors) if descriptors else 0
            if sent < len(frame):
                self.socket.sendall(frame[sent:])

    def receive(self) -> Fields:
        self.before_receive(self.socket)
        (length,) = _LENGTH.unpack(self._read(_LENGTH.size))
        if length > _MAX_BYTES:
            raise ValueError(f"a message of {length} bytes")
        return self._decode(dict(json.loads(self._unwrap(self._read(length)))))

    def reply(self, moved: Callable[[int], None]) -> Fields:
        """The answer to the last request. `moved` gets the server's progress until then.

        Raises:
            SnapshotError: the server has refused. The channel can be used again.
        """
        while "moved" in (fields := self.receive()):
            moved(fields["moved"])
        if "error" in fields:
            raise SnapshotError(fields["error"])
        return fields

    def take_descriptors(self) -> list[int]:
        """Those received so far. The caller closes them."""
        taken, self._descriptors = self._descriptors, []
        return taken

    def close(self) -> None:
        for descriptor in self.take_descriptors():
            os.close(descriptor)
        self.socket.close()

    def _read(self, count: int) -> bytes:
        data = bytearray()
        room = socket.CMSG_SPACE(4 * _MAX_DESCRIPTORS)
        while len(data) < count:
            piece, extras, flags, _ = self.socket.recvmsg(count - len(data), room, socket.MSG_CMSG_CLOEXEC)
            for _, _, packed in extras:
                self._descriptors += memoryview(packed).cast("i")
            if flags & socket.MSG_CTRUNC:
                raise OSError("too many open files")
            if not piece:
                raise ConnectionResetError("connection closed")
            data += piece
        return bytes(data)

    def _encode(self, fields: Mapping[str, Any]) -> Fields:
        return dict(fields)

    def _decode(self, fields: Fields) -> Fields:
        return fields

    def _wrap(self, body: bytes) -> bytes:
        return body

    def _unwrap(self, body: bytes) -> bytes:
        return body


def same_user(connection: socket.socket) -> bool:
    """Whether the other end of a Unix socket is this user's. An abstract socket has no file permissions."""
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(packed)[1] == os.geteuid())
