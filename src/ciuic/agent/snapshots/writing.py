"""A rank's way through a snapshot: begin, commit, checksums, replication."""

import contextlib
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from ciuic.agent.snapshots.replication import Replication
from ciuic.agent.snapshots.serving import Reply, spawn
from ciuic.agent.snapshots.state import State
from ciuic.agent.snapshots.store import Copy, position, release
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.records import Part, decode_manifest
from ciuic.formats.snapshots.wire import Fields, SnapshotError
from ciuic.messages import Message
from ciuic.system import nfs
from ciuic_hook.shared.snapshots.names import AGAIN

_MAX_RANKS = 256  # of one node that are sealed at the same time


@dataclass(frozen=True, kw_only=True)
class _Begun:
    name: str
    keep: str
    copies: dict[str, Copy]
    cpu_s: float = field(default_factory=time.process_time)


@dataclass(kw_only=True)
class _Committed:
    name: str
    sealed: threading.Event = field(default_factory=threading.Event)
    error: str = ""
    load: Fields = field(default_factory=dict)


class Writing:
    """The handlers of the workers' requests. They run at every step, so none touches the run directory."""

    def __init__(self, state: State, replication: Replication) -> None:
        self._state, self._replication = state, replication
        self._begun: dict[int, _Begun] = {}
        self._committed: dict[int, _Committed] = {}
        self._sealers = ThreadPoolExecutor(_MAX_RANKS, "seal")
        self._marked = 0
        self._reported = ""

    def begin(self, request: Fields) -> Reply:
        name, rank, keep = request["name"], request["rank"], request["keep"]
        if position(name)[1] != request["generation"]:
            raise SnapshotError(Message("snapshot_server.outdated", name=name))
        for begun in list(self._begun.values()):
            if begun.name != name:  # its rank has only prepared these buffers
                release(begun.copies.values())
        sizes, reserve = request["sizes"], request.get("reserve", 0)
        copies = self._state.reserve(name, rank, sizes, keep=keep, replica=False, reserve=reserve)
        self._begun[rank] = _Begun(name=name, keep=keep, copies=copies)
        return Reply(buffers=[copy.buffer for copy in copies.values()])

    def commit(self, request: Fields) -> Reply:
        name, rank, manifest = request["name"], request["rank"], decode_manifest(request["manifest"])
        begun = self._begun.pop(rank, None)
        self._state.check_on()
        training = manifest.facts.get("training", "")  # a script may run several at once
        if begun is None or begun.name != name or not all(file.startswith(training) for file in begun.copies):
            raise SnapshotError(Message("snapshot_server.unknown", name=name))
        described = checkpoint_name(manifest.step, manifest.attempt, manifest.generation)
        if described != name.rstrip(AGAIN) or not 0 <= rank < manifest.world_size:
            raise SnapshotError(Message("manifest.other_checkpoint"))
        part = Part(
            name=name, rank=rank, node=self._state.settings.node, files=(*begun.copies,), manifest=manifest
        )
        committed = self._committed[rank] = _Committed(name=name)
        self._state.count_hashing(+1)
        self._sealers.submit(self._seal, part, begun, committed)
        if rank == 0 and self._marked != manifest.generation:
            self._marked = manifest.generation
            spawn(self._mark_taken, manifest.generation)
        return Reply()

    def sealed(self, request: Fields) -> Reply:
        committed = self._committed.get(request["rank"])
        if committed is None or committed.name != request["name"]:  # this server has been restarted
            raise SnapshotError(Message("snapshot_server.unknown", name=request["name"]))
        sealed = committed.sealed.wait(min(request["wait_s"], threading.TIMEOUT_MAX))
        self._state.check_on()
        if committed.error:
            raise SnapshotError(committed.error)
        flushing, wanted = self._state._frozen, self._state._wanted  # noqa: SLF001
        # During a flush the ranks train on without a snapshot: `begin` would make them wait.
        load = committed.load and committed.load | {"wanted": wanted}
        return Reply({"sealed": sealed and not flushing, "load": load})

    def abandon(self) -> None:
        """Forget the parts that have been begun and will never be committed."""
        self._begun.clear()

    def _seal(self, part: Part, begun: _Begun, committed: _Committed) -> None:
        try:
            self._hash(part, begun)
            began = time.monotonic()
            self._replication.send(part, begun.copies, begun.keep)
            committed.load = self._load(time.process_time() - begun.cpu_s, time.monotonic() - began)
        except Exception as error:  # the rank reports it
            committed.error = Message("snapshot_server.request_failed", error=error)
        finally:
            release(begun.copies.values())
            committed.sealed.set()

    def _load(self, cpu_s: float, sending_s: float) -> Fields:
        """`cpu_s` includes the parts of other ranks, and the replicas that arrived meanwhile."""
        settings = self._state.settings
        rest_s = max(cpu_s / settings.cpu_cores, sending_s / settings.network_share)
        return {"cpu_s": cpu_s, "cores": len(os.sched_getaffinity(0)), "rest_s": rest_s}

    def _hash(self, part: Part, begun: _Begun) -> None:
        try:
            for copy in begun.copies.values():
                copy.size, copy.checksums = (
                    copy.buffer.size,
                    copy.buffer.checksums(self._state.progress.moved),
                )
            self._state.store.complete(part, begun.copies)
        finally:
            self._state.count_hashing(-1)
        if self._reported != part.name:
            self._reported = part.name
            self._state.notes.put("")

    def _mark_taken(self, generation: int) -> None:
        """So that the next generation can tell lost snapshots from none."""
        marker = self._state.settings.place.snapshot_taken(generation)
        with contextlib.suppress(OSError):
            nfs.make_directory(marker.parent)
            marker.touch()
