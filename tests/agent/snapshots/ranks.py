"""Ranks that take snapshots of recognizable bytes through the real client."""

import os

from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import Located, Search
from tests.snapshots import Servers


def mark(step: int, rank: int) -> bytes:
    return f"<step {step} rank {rank}>".encode()


def content(step: int, rank: int, size: int = 5000) -> bytes:
    return (mark(step, rank) * (size // 10))[:size]


def file_of(rank: int) -> str:
    return f"rank_{rank}.pt"


def manifest_of(step: int, generation: int, world_size: int, **fields) -> Manifest:
    counts = {"tokens": step, "position": step, "world_size": world_size}
    return Manifest(run="test", step=step, attempt=1, generation=generation, shards=(), **counts, **fields)


def fill(descriptor: int, data: bytes) -> None:
    os.pwrite(descriptor, data, 0)
    os.ftruncate(descriptor, len(data))
    os.close(descriptor)


def read(client: SnapshotClient, found: Located, file: str) -> bytes:
    descriptor = client.open(found, file)
    try:
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
    finally:
        os.close(descriptor)


class Ranks:
    """One generation, with one rank per member unless `per_node` says otherwise."""

    def __init__(self, servers: Servers, number: int, members=None, *, per_node=1, size=5000, **plan) -> None:
        servers.generation(number, members, **plan)
        nodes = [node for node in servers.plan.members for _ in range(per_node)]
        self.clients = [SnapshotClient.connect(servers.environment(n), rank) for rank, n in enumerate(nodes)]
        self.number, self.size, self.keep = number, size, ""

    def begin(self, step: int, rank: int) -> int:
        name, file = checkpoint_name(step, 1, self.number), file_of(rank)
        return self.clients[rank].begin(name, {file: self.size}, keep=self.keep)[file]

    def write(self, step: int, rank: int, **fields) -> None:
        fill(self.begin(step, rank), content(step, rank, self.size))
        manifest = manifest_of(step, self.number, len(self.clients), **fields)
        self.clients[rank].commit(checkpoint_name(step, 1, self.number), manifest)

    def take(self, *steps: int, **fields) -> None:
        for step in steps:
            for rank in range(len(self.clients)):
                self.write(step, rank, **fields)
            assert all(client.sealed(60) for client in self.clients)
            self.keep = checkpoint_name(step, 1, self.number)

    def find(self, newer_than: int = -1, windows=()) -> Search:
        return self.clients[0].find(bounds=Bounds(), skip_windows=windows, newer_than=newer_than)

    def resume(self) -> Search:
        """Find a snapshot, and check what each rank reads of its own file and of rank 0's."""
        search = self.find()
        assert search.found is not None, search.problem
        for rank, client in enumerate(self.clients):
            for owner in {0, rank}:
                expected = content(search.found.manifest.step, owner, self.size)
                assert read(client, search.found, file_of(owner)) == expected
        self.keep = search.found.name
        return search

    def close(self) -> None:
        for client in self.clients:
            client.close()
