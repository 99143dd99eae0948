"""Finds and reads the snapshot that a generation resumes from."""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import DISK_ONLY_VARIABLE, SOCKET_VARIABLE, Located, Search
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.trainer.checkpointing.host_copy import HostCopies
from ciuic.trainer.reshape.partitions import inner_optimizer
from ciuic.trainer.runtime.safe_load import safe_load
from ciuic.trainer.runtime.shared_reads import SharedReads
from ciuic.trainer.runtime.worker import Worker
from ciuic_hook.shared.snapshots.capture import View
from ciuic_hook.shared.snapshots.reading import ask


def find_snapshot(worker: Worker, team: SharedReads) -> Search:
    """On rank 0: the newest snapshot that this generation may use. A rollback uses checkpoints only."""
    if worker.generation == 1 or worker.bounds.max_step >= 0 or os.environ.get(DISK_ONLY_VARIABLE):
        return Search()
    if not os.environ.get(SOCKET_VARIABLE):
        return Search()

    def find(client: SnapshotClient) -> Search:
        return client.find(bounds=worker.bounds, skip_windows=worker.skip_windows, newer_than=-1)

    try:
        return team.on_leader(lambda member: ask(partial(_connect, worker.rank, member.moved), find))
    except SnapshotError as error:
        return Search(problem=error.args[0])


def _connect(rank: int, moved: Callable[[int], None]) -> SnapshotClient:
    """`moved` is told of the bytes of a long request."""
    client = SnapshotClient.connect(os.environ, rank)
    if client is None:
        raise SnapshotError("this node has no snapshot server")
    seen = 0

    def waiting() -> None:
        nonlocal seen
        if client.moved_bytes > seen:
            moved(client.moved_bytes - seen)
            seen = client.moved_bytes

    client.waiting = waiting
    return client


class SnapshotFiles:
    """A snapshot's files as this rank reads them. `directory` has an empty file for each that DeepSpeed looks for."""

    def __init__(self, snapshot: Located, rank: int, directory: Path, moved: Callable[[], None]) -> None:
        self.directory = directory
        self.names = tuple(snapshot.holders)
        self._snapshot = snapshot
        self._rank = rank
        self._moved = moved

    def load(self, path: Path | str) -> Any:
        """The content of the file with this name. Its tensors are mapped, not copied.

        Raises:
            SnapshotError: no node can provide it any more.
        """
        self._moved()
        connect = partial(_connect, self._rank, lambda _: self._moved())
        descriptor = ask(connect, lambda client: client.open(self._snapshot, Path(path).name))
        try:
            return safe_load(f"/proc/self/fd/{descriptor}", map_location="cpu", mmap=True)
        finally:
            os.close(descriptor)


@contextmanager
def opened(snapshot: Located, rank: int, moved: Callable[[], None]) -> Iterator[SnapshotFiles]:
    """The snapshot's files, for the time of a load."""
    with tempfile.TemporaryDirectory(prefix="ciuic-snapshot-") as root:
        view = View(f"{root}/view", snapshot.name)
        for name in snapshot.holders:
            view.add(name, None)
        yield SnapshotFiles(snapshot, rank, Path(view.path), moved)


def detaching_optimizer(engine: Any) -> AbstractContextManager[Any]:
    """Around a load: copies the optimizer's state on the host, before DeepSpeed takes views of it.

    torch adopts loaded tensors, which would keep the snapshot mapped.
    """
    hook: AbstractContextManager[Any] = inner_optimizer(engine).register_load_state_dict_post_hook(
        detach_optimizer
    )
    return hook


def detach_optimizer(optimizer: Any) -> None:
    values = [value for state in optimizer.state.values() for value in state.values()]
    tensors = [value for value in values if isinstance(value, torch.Tensor) and value.device.type == "cpu"]
    copies = HostCopies(torch.device("cpu")).take("optimizer", tensors, lambda: None)
    for tensor, copy in zip(tensors, copies, strict=True):
        tensor.data = copy
