"""Mutual challenge-response between snapshot servers, and an HMAC on every later message. Nothing is encrypted."""

import hmac
import secrets
import socket
import time

from ciuic.formats.snapshots.wire import Channel

_SIZE = 32  # of a nonce and an HMAC


class SignedChannel(Channel):
    """A channel with HMACs. Each direction has its own key and counter, which prevents replay and reflection."""

    def __init__(self, connection: socket.socket, send_key: bytes, receive_key: bytes) -> None:
        super().__init__(connection)
        self._send_key, self._receive_key = send_key, receive_key
        self._sent = self._received = 0

    def _wrap(self, body: bytes) -> bytes:
        self._sent += 1
        return _mac(self._send_key, self._sent.to_bytes(8), body) + body

    def _unwrap(self, body: bytes) -> bytes:
        self._received += 1
        _check(body[:_SIZE], _mac(self._receive_key, self._received.to_bytes(8), body[_SIZE:]))
        return body[_SIZE:]


def authenticate(
    connection: socket.socket, key: bytes, *, attempt: int, listener: str, calling: bool, timeout_s: float
) -> SignedChannel:
    """Prove the key to each other, for this attempt and the node that listens. Reads 64 bytes, within the timeout."""
    deadline = time.monotonic() + timeout_s
    connection.settimeout(timeout_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    mine = secrets.token_bytes(_SIZE)
    connection.sendall(mine)
    theirs = _read(connection, deadline)
    session = _mac(key, mine + theirs if calling else theirs + mine, f"{attempt}:{listener}".encode())
    me, other = (b"caller", b"listener") if calling else (b"listener", b"caller")
    if calling:
        connection.sendall(_mac(session, b"proof", me))
    _check(_read(connection, deadline), _mac(session, b"proof", other))
    if not calling:
        connection.sendall(_mac(session, b"proof", me))
    connection.settimeout(timeout_s)
    return SignedChannel(connection, _mac(session, b"key", me), _mac(session, b"key", other))


def _mac(key: bytes, *parts: bytes) -> bytes:
    return hmac.digest(key, b"".join(parts), "sha256")


def _check(given: bytes, expected: bytes) -> None:
    if not hmac.compare_digest(given, expected):
        raise PermissionError("authentication failed")


def _read(connection: socket.socket, deadline: float) -> bytes:
    data = b""
    while len(data) < _SIZE:
        connection.settimeout(max(1e-3, deadline - time.monotonic()))
        if not (piece := connection.recv(_SIZE - len(data))):
            raise PermissionError("connection closed during authentication")
        data += piece
    return data
