"""Writes the newest complete snapshot of all nodes as an ordinary checkpoint."""

import contextlib
import errno
import secrets
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace

import xxhash

from ciuic.agent.snapshots.buffers import BLOCK
from ciuic.agent.snapshots.destinations import (
    TEMPORARY,
    RunCheckpoint,
    destination_of,
    free_bytes,
    last_taken,
)
from ciuic.agent.snapshots.peers import Peers
from ciuic.agent.snapshots.serving import Reply
from ciuic.agent.snapshots.state import State
from ciuic.agent.snapshots.store import Copy
from ciuic.agent.snapshots.survey import Survey
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Shard
from ciuic.formats.checkpoints.shards import ShardFile, write_shard
from ciuic.formats.snapshots.choice import Criteria
from ciuic.formats.snapshots.records import decode_manifest, encode_manifest
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message
from ciuic.messages.compose import aside
from ciuic.system import files

_WRITERS = 8
_POLL_S = 0.5
_RETRY_S, _RETRY_FACTOR = 5.0, 10  # under a quota, failed writes take a tenth of the wait at most


class _DiskFullError(SnapshotError):
    """A node has found no room for its files."""


def _is_full(error: Exception) -> bool:
    return isinstance(error, _DiskFullError) or getattr(error, "errno", 0) in {errno.ENOSPC, errno.EDQUOT}


class Export:
    """Writes a snapshot to disk. The checkpoint is published only after all files have passed their checksums.

    `run` is the coordinator's side, `write` the request that it sends. `written_bytes`: by this node.
    `awaited_room`: the folder and the bytes for which a flush waits, if it does.
    """

    def __init__(self, state: State, peers: Peers) -> None:
        self.written_bytes = 0
        self.awaited_room = ("", 0)
        self._wait_until = 0.0  # it holds for later flushes too, until one has found room
        self._state, self._run = state, state.settings.run
        peers.handlers["write"] = self._write

    def run(self, survey: Survey, *, ordered: bool = False, early: bool = False) -> str:
        """The message that says what was written; empty if the disk has a checkpoint that is as new.

        `ordered`: by the supervisor, so the generation is over, unless `early`: then a full disk is left alone.

        Raises:
            SnapshotError, OSError, ValueError: nothing was written.
        """
        inventories, elsewhere = dict(survey.inventories), False
        retries = self._retries(survey, running=self._state.plan.running and not ordered)
        try:
            while True:
                try:
                    message, self._wait_until = (
                        self._write_newest(survey, elsewhere=elsewhere, early=early),
                        0.0,
                    )
                except (OSError, SnapshotError) as error:
                    survey.inventories = dict(inventories)  # a failed write says nothing about a copy
                    survey.results.clear()
                    if early or not _is_full(error) or (choice := next(retries, None)) is None:
                        raise
                    elsewhere = choice
                else:
                    return message
        finally:
            self.awaited_room = ("", 0)

    def _retries(self, survey: Survey, *, running: bool) -> Iterator[bool]:
        """After a full disk: yields whenever another try may succeed, True if in the run directory."""
        if (found := survey.choose(self._criteria(survey)).found) is None:
            return
        destination, settings = destination_of(self._run, found.manifest), self._state.settings
        sizes = {key: size for item in survey.inventories.values() for key, size in item.sizes.items()}
        size = sum(sizes.get(f"{found.name}/{file}", 0) for file in found.holders)
        if destination.remove_partial(before=(settings.attempt, self._state.plan.generation + (not running))):
            yield False
        if destination.fits_elsewhere(size):
            yield True
        self._wait_until, retry_at = self._wait_until or time.monotonic() + settings.room_wait_s, 0.0
        while (now := time.monotonic()) < self._wait_until:
            self.awaited_room = (str(destination.folder), size)
            if now >= retry_at and free_bytes(destination.folder) >= size:  # a quota does not show in that
                yield False
                retry_at = now + max(_RETRY_S, _RETRY_FACTOR * (time.monotonic() - now))
            self._state.progress.moved(1)
            time.sleep(_POLL_S)

    def _write_newest(self, survey: Survey, *, elsewhere: bool, early: bool) -> str:
        begun: dict[str, RunCheckpoint] = {}
        try:
            while (search := survey.choose(self._criteria(survey))).found is not None:
                found = search.found
                if found.name not in begun:
                    destination = destination_of(self._run, found.manifest)
                    destination = destination.early() if early else destination
                    begun[found.name] = destination.elsewhere() if elsewhere else destination
                    begun[found.name].prepare(self._state.progress.moved)
                    continue
                destination = begun[found.name]
                request = {"op": "write", "manifest": encode_manifest(destination.manifest)}
                if not (replies := survey.check(search, request)):
                    destination.publish(survey.results[found.name])
                    return aside(Message("snapshot_server.flushed", name=destination.name), search.problem)
                if failed := next((reply for reply in replies if reply.get("failure")), None):
                    raise (_DiskFullError if failed.get("full") else SnapshotError)(failed["failure"])
            if search.problem:
                raise SnapshotError(search.problem)
            return ""
        finally:
            for destination in begun.values():
                destination.clean_up()

    def _criteria(self, survey: Survey) -> Criteria:
        attempt, plan = self._state.settings.attempt, self._state.plan
        resumes = manifest.read_resumes(self._run)
        last = max([(attempt, plan.generation), *resumes])
        before = (last[0], last[1] + 1)
        taken = last_taken(part for inventory in survey.inventories.values() for part in inventory.parts)
        return Criteria(
            before=before,
            since=(attempt, plan.flush_since),
            skip_windows=plan.skip_windows,
            resumes=resumes,
            newer_than=destination_of(self._run, taken).saved_step(before) if taken else -1,
            training=taken.facts.get("training", "") if taken else "",
        )

    def _write(self, request: Fields, _: Channel | None) -> Reply:
        name, names = request["name"], request["files"]
        destination = destination_of(self._run, decode_manifest(request["manifest"]))
        try:
            with ThreadPoolExecutor(_WRITERS) as threads:
                shards = list(threads.map(lambda file: self._write_file(name, file, destination), names))
        except (OSError, ValueError, SnapshotError) as error:
            failure = Message("snapshot_server.write_failed", node=self._state.settings.node, error=error)
            return Reply({"passed": {}, "failure": failure, "full": _is_full(error)})
        return Reply({"passed": {shard.path: asdict(shard) for shard in shards if shard is not None}})

    def _write_file(self, name: str, file: str, destination: RunCheckpoint) -> Shard | None:
        """None if this node's copy is damaged. Only names that the store has accepted become paths."""
        copy = self._state.store.lend(name, file)
        if copy is None:
            return None
        path = destination.path_of(file)
        directory = path.parent
        temporary = directory / f"{TEMPORARY}{secrets.token_hex(8)}"
        try:
            shard = write_shard(directory, temporary.name, lambda out: self._fill(out, copy), lambda: None)
            if copy.damaged and (freed := self._state.store.freed):  # the program needed the memory
                raise SnapshotError(freed)
            if copy.damaged:
                return None
            temporary.replace(path)
            files.sync_directory(directory)
        finally:
            with contextlib.suppress(OSError):
                temporary.unlink()
        return replace(shard, path=file)

    def _fill(self, out: ShardFile, copy: Copy) -> None:
        out.expect(copy.size)
        checksums = []
        for start in range(0, copy.size, BLOCK):
            state = xxhash.xxh3_64()
            for piece in copy.buffer.pieces(start, min(start + BLOCK, copy.size)):
                state.update(piece)
                written = out.write(piece)  # other threads add to the count meanwhile
                self.written_bytes += written
                self._state.progress.moved(len(piece))
            checksums.append(state.hexdigest())
        copy.damaged = "".join(checksums) != copy.checksums
