"""Sends this node's parts to its peer, and receives those of another node."""

import threading
import time
from collections.abc import Mapping

from ciuic.agent.snapshots.peers import SILENCE_S, Peers
from ciuic.agent.snapshots.serving import Reply, spawn
from ciuic.agent.snapshots.state import State
from ciuic.agent.snapshots.store import Copy, release
from ciuic.formats.decoding import from_json
from ciuic.formats.snapshots.records import Part
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message, code_of

_FIRST_RETRY_S, _MAX_RETRY_S = 1.0, 60.0
_NO_FAULT = {"snapshot_server.outdated", "snapshot_server.frozen"}  # the peer restarts, or flushes


class Replication:
    """Replicates parts to a peer. After a failure nothing is sent until a background probe finds a peer ready."""

    def __init__(self, state: State, peers: Peers) -> None:
        self._state, self._peers = state, peers
        self._failure = (0, "")  # generation and reason
        self._probing = 0  # the generation for which a probe runs
        self._retry_s = _FIRST_RETRY_S
        self._target = ""  # the last that has worked
        self._sizes: dict[int, int] = {}
        self._generation = 0
        self._lock = threading.Lock()
        peers.handlers.update(replica=self._receive, room=self._room)

    @property
    def problem(self) -> str:
        """Why this generation's snapshots are not replicated at present."""
        generation, reason = self._failure
        return reason if generation == self._state.plan.generation and self._targets() else ""

    def send(self, part: Part, copies: Mapping[str, Copy], keep: str) -> None:
        """Returns when the peer has the part, or has failed."""
        generation, targets = part.manifest.generation, self._targets()
        with self._lock:
            if not targets or generation != self._state.plan.generation:
                return
            if generation != self._generation:
                self._generation, self._sizes, self._retry_s = generation, {}, _FIRST_RETRY_S
            self._sizes[part.rank] = sum(copy.size for copy in copies.values())
            if self._probing == generation:
                return
        target = self._target if self._target in targets else targets[0]
        try:
            self._transfer(target, part, copies, keep)
        except SnapshotError as error:
            if code_of(error.args[0]) not in _NO_FAULT:
                self._failed(generation, target, error.args[0])
        else:
            with self._lock:
                if self._probing != generation:
                    self._target, self._failure, self._retry_s = target, (0, ""), _FIRST_RETRY_S

    def _targets(self) -> tuple[str, ...]:
        settings = self._state.settings
        return self._state.plan.replica_targets(settings.node) if settings.replicate else ()

    def _transfer(self, target: str, part: Part, copies: Mapping[str, Copy], keep: str) -> None:
        deadline = time.monotonic() + SILENCE_S
        while not self._target and not self._peers.has_listened(target) and time.monotonic() < deadline:
            time.sleep(0.05)  # it learns of the first generation at the same time as this node
        files = {file: (copy.size, copy.checksums) for file, copy in copies.items()}
        with self._peers.connection(target) as channel:
            channel.send({"op": "replica", "part": part.encode(), "files": files, "keep": keep})
            self._peers.reply(channel)
            for copy in copies.values():
                copy.buffer.send(channel.socket, copy.size, self._state.progress.moved)
            self._peers.reply(channel)

    def _failed(self, generation: int, target: str, reason: str) -> None:
        with self._lock:
            if self._probing < generation:
                self._probing = generation
                self._failure = (
                    generation,
                    Message("snapshot_server.no_replica", node=target, reason=reason),
                )
                spawn(self._probe, generation)

    def _probe(self, generation: int) -> None:
        while self._state.plan.generation == generation and not self._state.off:
            time.sleep(self._retry_s)
            with self._lock:
                self._retry_s = min(_MAX_RETRY_S, 2 * self._retry_s)
                request = {"op": "room", "generation": generation, "sizes": list(self._sizes.items())}
            for target in self._targets():
                if "error" not in self._peers.ask_all({target: request})[target]:
                    with self._lock:
                        if self._probing == generation:
                            self._target, self._probing = target, 0
                    return

    def _room(self, request: Fields, _: Channel | None) -> Reply:
        if request["generation"] < self._state.plan.generation:
            raise SnapshotError(Message("snapshot_server.other_generation", generation=request["generation"]))
        self._state.admit(dict(request["sizes"]), replica=True)
        return Reply()

    def _receive(self, request: Fields, channel: Channel | None) -> Reply:
        assert channel is not None
        part, files = from_json(Part, request["part"]), request["files"]
        sizes = {file: files[file][0] for file in part.files}
        if "training" in part.manifest.facts and not request["keep"]:
            self._state.store.count_anew()
        copies = self._state.reserve(part.name, part.rank, sizes, keep=request["keep"], replica=True)
        try:
            channel.send({})
            for copy in copies.values():
                copy.checksums = copy.buffer.receive(channel.socket, copy.size, self._state.progress.moved)
            if any(copy.checksums != files[file][1] for file, copy in copies.items()):
                raise SnapshotError(Message("snapshot_server.transfer_damaged", node=part.node))
            self._state.store.complete(part, copies)
        finally:
            release(copies.values())
        return Reply()
