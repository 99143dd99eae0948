"""Connections between the snapshot servers of an attempt."""

import contextlib
import select
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

from ciuic.agent.snapshots.authentication import authenticate
from ciuic.agent.snapshots.plan import Settings
from ciuic.agent.snapshots.serving import Progress, Reply, is_ready, serve, spawn
from ciuic.formats.protocol.peers import SERVER, SummaryFiles
from ciuic.formats.run_key import run_key
from ciuic.formats.snapshots.report import SNAPSHOTS
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message
from ciuic.system import files, nfs

SILENCE_S = 4.0  # a working server shows a sign of life several times a second
STALL_S = 120.0  # it lives, but moves no byte: its file system hangs
_MAX_UNAUTHENTICATED = 128
_MAX_PARALLEL = 1024
_SUMMARY_S = 1.0

Handler = Callable[[Fields, Channel | None], Reply]


class Peers:
    """Calls other servers and answers them. `handlers`: by operation; the channel is None for a call to this node."""

    def __init__(self, settings: Settings, progress: Progress) -> None:
        self.handlers: dict[str, Handler] = {"ping": lambda *_: Reply()}
        self._settings, self._progress = settings, progress
        self._listener: socket.socket | None = None
        self._unauthenticated = threading.Semaphore(_MAX_UNAUTHENTICATED)
        self._idle: dict[str, list[Channel]] = defaultdict(list)
        self._lock = threading.Lock()
        self.published: Fields | None = None
        self._summary, self._summary_at = SummaryFiles(settings.place), float("-inf")
        self._summary_lock = threading.Lock()

    @cached_property
    def _key(self) -> bytes:
        return run_key(self._settings.run)

    def listen(self, address: str) -> None:
        """On this address only, from now on."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        directory = self._settings.place.snapshot_servers
        with socket.create_server((address, 0), family=family, backlog=4096) as listener:
            key = self._key
            nfs.make_directory(directory, parents=True)
            published = {"address": address, "port": listener.getsockname()[1]}
            files.replace_json(directory / self._settings.node, published)
            self.published = published
            previous, self._listener = self._listener, listener.dup()
        spawn(self._accept, self._listener, key)
        if previous is not None:
            previous.shutdown(socket.SHUT_RDWR)

    def nodes(self) -> list[str]:
        """This node, and all that have ever listened in this attempt."""
        found = {self._settings.node}
        with contextlib.suppress(OSError):
            found.update(nfs.names(self._settings.place.snapshot_servers))
        return sorted(found)

    def has_listened(self, node: str) -> bool:
        return nfs.exists(self._settings.place.snapshot_servers / node)

    def ask(self, node: str, request: Fields) -> Fields:
        if node == self._settings.node:
            return self.handlers[request["op"]](request, None).fields
        with self.connection(node) as channel:
            channel.send(request)
            return self.reply(channel)

    def ask_all(self, requests: Mapping[str, Fields]) -> dict[str, Fields]:
        """In parallel. The reply of a node that fails or refuses has the key `error`."""

        def ask(node: str) -> Fields:
            try:
                return self.ask(node, requests[node])
            except SnapshotError as error:
                return {"error": error.args[0]}

        with ThreadPoolExecutor(min(_MAX_PARALLEL, len(requests) or 1)) as threads:
            return dict(zip(requests, threads.map(ask, requests), strict=True))

    def reply(self, channel: Channel) -> Fields:
        moved_at = time.monotonic()

        def moved(count: int) -> None:
            nonlocal moved_at
            self._progress.moved_elsewhere(count)
            if count:
                moved_at = time.monotonic()
            elif time.monotonic() - moved_at > STALL_S:
                raise TimeoutError(f"no progress for {STALL_S:.0f} s")

        return channel.reply(moved)

    @contextlib.contextmanager
    def connection(self, node: str) -> Iterator[Channel]:
        """An authenticated connection, which is kept for later if all goes well. Errors become SnapshotError."""
        try:
            with contextlib.ExitStack() as cleanup:
                channel = self._reuse(node) or self._dial(node)
                cleanup.callback(channel.close)
                yield channel
                cleanup.pop_all()
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise SnapshotError(Message("snapshot_server.peer_failed", node=node, error=error)) from None
        with self._lock:
            self._idle[node].append(channel)

    def _reuse(self, node: str) -> Channel | None:
        with self._lock:
            while self._idle[node]:
                channel = self._idle[node].pop()
                if not is_ready(channel.socket, select.POLLIN, 0):  # else it is closed
                    return channel
                channel.close()
        return None

    def _dial(self, node: str) -> Channel:
        """A coordinator calls all nodes, so it reads a node's own file only if the summary is out of date."""
        listed, failure = self._listed(node), OSError(Message("snapshot_server.no_address"))
        if listed is not None:
            try:
                return self._connect(node, listed)
            except OSError as error:
                failure = error
        published = files.read_json(self._settings.place.snapshot_servers / node)
        if published is None or published == listed:
            raise failure
        return self._connect(node, published)

    def _listed(self, node: str) -> Fields | None:
        with self._summary_lock, contextlib.suppress(OSError):
            if time.monotonic() - self._summary_at > _SUMMARY_S:
                self._summary.read()
                self._summary_at = time.monotonic()
        entry = self._summary.newest.nodes.get(node)
        return entry[1]["health"].get(SNAPSHOTS, {}).get(SERVER) if entry else None

    def _connect(self, node: str, published: Fields) -> Channel:
        with contextlib.ExitStack() as cleanup:
            connection = socket.create_connection((published["address"], published["port"]), SILENCE_S)
            cleanup.enter_context(connection)
            channel = self._authenticate(connection, self._key, node, calling=True)
            cleanup.pop_all()
        return channel

    def _authenticate(
        self, connection: socket.socket, key: bytes, listener: str, *, calling: bool
    ) -> Channel:
        attempt = self._settings.attempt
        return authenticate(
            connection, key, attempt=attempt, listener=listener, calling=calling, timeout_s=SILENCE_S
        )

    def _accept(self, listener: socket.socket, key: bytes) -> None:
        with listener:
            while self._listener is listener:
                self._unauthenticated.acquire()
                try:
                    spawn(self._answer, listener.accept()[0], key)
                except (OSError, RuntimeError):  # replaced, or out of descriptors or threads
                    self._unauthenticated.release()
                    time.sleep(0.1)

    def _answer(self, connection: socket.socket, key: bytes) -> None:
        try:
            channel = self._authenticate(connection, key, self._settings.node, calling=False)
        except OSError:
            connection.close()
            return
        finally:
            self._unauthenticated.release()
        serve(
            channel,
            lambda request, caller: self.handlers[request["op"]](request, caller),
            self._progress,
            lambda request: bool(request.get("total")),
        )
