"""Finds the snapshot to resume from, and hands verified copies of its files to the workers."""

import threading
from collections import defaultdict

from ciuic.agent.snapshots.buffers import Buffer
from ciuic.agent.snapshots.peers import Peers
from ciuic.agent.snapshots.serving import Reply
from ciuic.agent.snapshots.state import NoRoomError, State
from ciuic.agent.snapshots.store import Copy, position
from ciuic.agent.snapshots.survey import Survey
from ciuic.formats.checkpoints.manifest import Bounds, read_resumes
from ciuic.formats.decoding import from_json
from ciuic.formats.snapshots.choice import Criteria, any_complete
from ciuic.formats.snapshots.records import Part, Search, encode_manifest
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message, join
from ciuic.system import nfs

_FAN_OUT = 2  # nodes that fetch the same file from one node; the others get it from them


class RestoreHandlers:
    """The handlers of `find` and `open`, and of what they ask of other servers."""

    def __init__(self, state: State, peers: Peers) -> None:
        self._state, self._peers = state, peers
        self._opening: dict[tuple[str, str], threading.Lock] = defaultdict(threading.Lock)
        self._fetchers: dict[tuple[str, str, int], list[str]] = defaultdict(list)
        self._lock = threading.Lock()
        peers.handlers.update(
            inventory=lambda *_: Reply(state.inventory().encode()), verify=self._verify, fetch=self._serve
        )

    def find(self, request: Fields) -> Reply:
        search = self._search(request) if request["generation"] > 1 else Search()
        if (found := search.found) is None:
            return Reply({"problem": search.problem})
        return Reply({**vars(found), "manifest": encode_manifest(found.manifest), "problem": search.problem})

    def open(self, request: Fields) -> Reply:
        copy = self._local_copy(request)
        if copy.rank == request["rank"]:
            copy.borrowed = False
        return Reply(buffers=[copy.buffer.for_reader()])

    def _local_copy(self, request: Fields) -> Copy:
        name, file, reasons = request["name"], request["file"], []
        with self._file_lock(name, file):
            if (copy := self._verified(name, file, request["generation"])) is not None:
                return copy
            others = [node for node in request["holders"] if node != self._state.settings.node]
            for node in others:
                try:
                    return self._fetch(node, name, file, relay=node == request["holders"][0])
                except NoRoomError:
                    raise
                except SnapshotError as error:
                    reasons.append(error.args[0])
        raise SnapshotError(join([Message("snapshot_server.no_copy", name=name, file=file), *reasons]))

    def _search(self, request: Fields) -> Search:
        settings, members, generation = self._state.settings, self._state.plan.members, request["generation"]
        criteria = Criteria(
            before=(settings.attempt, generation),
            since=(settings.attempt, self._state.plan.flush_since),
            training=request.get("training", ""),
            bounds=Bounds(**request["bounds"]),
            skip_windows=[(start, end) for start, end in request["skip_windows"]],
            resumes=read_resumes(settings.run),
            newer_than=request["newer_than"],
        )
        taken = nfs.exists(settings.place.snapshot_taken(generation - 1))
        survey = Survey(self._peers, members)
        survey.collect(members, {"op": "inventory"})
        while True:
            if not any_complete(survey.inventories, criteria):
                survey.collect(self._peers.nodes(), {"op": "inventory"})
            search = survey.choose(criteria, taken=taken)
            if search.found is None or not survey.check(search, {"op": "verify", "generation": generation}):
                return search

    def _verify(self, request: Fields, _: Channel | None) -> Reply:
        name, generation = request["name"], request["generation"]
        passed: Fields = {}
        for file in request["files"]:
            with self._file_lock(name, file):
                passed |= {file: True} if self._verified(name, file, generation) else {}
        return Reply({"passed": passed})

    def verify_ahead(self, generation: int) -> None:
        """While the workers are replaced: check this node's newest parts, which they will probably ask for."""
        parts = [part for part in self._state.inventory().parts if part.node == self._state.settings.node]
        newest = max((part.name for part in parts), key=lambda name: (position(name), name), default="")
        if newest and position(newest)[1] < generation:
            files = [file for part in parts if part.name == newest for file in part.files]
            self._verify({"name": newest, "generation": generation, "files": files}, None)

    def _verified(self, name: str, file: str, generation: int) -> Copy | None:
        copy = self._state.store.lend(name, file)
        if copy is None or copy.verified == generation:
            return copy
        if copy.buffer.checksums(self._state.progress.moved) != copy.checksums:
            copy.damaged = True
            if not copy.buffer._discarded:  # noqa: SLF001
                self._state.notes.put(Message("snapshot_server.file_damaged", name=name, file=file))
            return None
        copy.verified, copy.borrowed = generation, False  # fetched earlier, it may be the last copy by now
        return copy

    def _file_lock(self, name: str, file: str) -> threading.Lock:
        with self._lock:
            return self._opening[name, file]

    def _fetch(self, node: str, name: str, file: str, *, relay: bool = False, wait: bool = False) -> Copy:
        """`relay`: the node may name another that has asked before. `wait`: it may still be fetching the file."""
        generation, me = self._state.plan.generation, self._state.settings.node
        request = {
            "name": name,
            "file": file,
            "node": me,
            "generation": generation,
            "relay": relay,
            "wait": wait,
        }
        with self._peers.connection(node) as channel:
            channel.send({"op": "fetch", **request})
            reply = self._peers.reply(channel)
            if "relay" not in reply:
                return self._receive(channel, reply, node, file)
        try:
            return self._fetch(reply["relay"], name, file, wait=True)
        except SnapshotError:
            return self._fetch(node, name, file)

    def _receive(self, channel: Channel, reply: Fields, node: str, file: str) -> Copy:
        part, size, buffer = from_json(Part, reply["part"]), reply["size"], Buffer(file)
        with self._state.room_to_fetch(part.name, size):
            checksums = buffer.receive(channel.socket, size, self._state.progress.moved)
            if checksums != reply["checksums"]:
                raise SnapshotError(Message("snapshot_server.transfer_damaged", node=node))
            copy = Copy(buffer=buffer, rank=part.rank, size=size, part=part, checksums=checksums, lent=True)
            copy.verified, copy.borrowed, copy.busy = self._state.plan.generation, True, False
            self._state.store.adopt(part, file, copy)
        return copy

    def _serve(self, request: Fields, _: Channel | None) -> Reply:
        name, file = request["name"], request["file"]
        if request["wait"]:
            with self._file_lock(name, file):
                pass
        copy = self._state.store.lend(name, file)
        if copy is None or copy.part is None:
            raise SnapshotError(Message("snapshot_server.not_held", node=self._state.settings.node))
        if request["relay"]:
            with self._lock:
                fetchers = self._fetchers[name, file, request["generation"]]
                if request["node"] not in fetchers:
                    fetchers.append(request["node"])
                if (parent := fetchers.index(request["node"]) // _FAN_OUT - 1) >= 0:
                    return Reply({"relay": fetchers[parent]})
        return Reply(
            {"part": copy.part.encode(), "size": copy.size, "checksums": copy.checksums}, stream=copy
        )
