"""Writes one file of a checkpoint durably, with its checksums."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import xxhash

from ciuic.formats.checkpoints.blocks import MOST_BYTES, BlockHasher, Blocks, block_size_for
from ciuic.formats.checkpoints.manifest import Shard
from ciuic.system import files

_PIECE = 8 << 20  # written between two signs of life
_SYNC_EVERY = 64 << 20  # bounds what the kernel holds back, and so the longest silence of a slow file system


class ShardFile:
    """A checkpoint file being written. Its checksums cover every byte; it syncs often and reports progress."""

    def __init__(self, file: BinaryIO, moved: Callable[[], None]) -> None:
        self._file = file
        self._moved = moved
        self._unsynced = 0
        self._state = xxhash.xxh3_64()
        self._blocks = BlockHasher(MOST_BYTES)
        self.size = 0

    def expect(self, size: int) -> None:
        """Before the first write: about so many bytes will follow."""
        self._blocks = BlockHasher(block_size_for(size))

    def write(self, data: bytes | memoryview) -> int:
        view = memoryview(data).cast("B")
        for start in range(0, len(view), _PIECE):
            piece = view[start : start + _PIECE]
            self._state.update(piece)
            self._blocks.update(piece)
            self._file.write(piece)
            self._moved()
            self._unsynced += len(piece)
            if self._unsynced >= _SYNC_EVERY:
                self._file.flush()
                os.fdatasync(self._file.fileno())
                self._moved()
                self._unsynced = 0
        self.size += len(view)
        return len(view)

    def flush(self) -> None:
        self._file.flush()

    @property
    def xxh3(self) -> str:
        return self._state.hexdigest()

    @property
    def blocks(self) -> Blocks | None:
        return self._blocks.blocks(self.xxh3)


def write_shard(
    directory: Path, name: str, fill: Callable[[ShardFile], object], moved: Callable[[], None]
) -> Shard:
    """Write one file of a checkpoint durably; `fill` writes the content.

    Raises:
        OSError: the file system refused; the file may be there in part.
    """
    path = directory / name
    with path.open("wb") as file:
        shard = ShardFile(file, moved)
        fill(shard)
        file.flush()
        os.fsync(file.fileno())
    moved()
    files.sync_directory(directory)
    return Shard(path=name, size=shard.size, xxh3=shard.xxh3, blocks=shard.blocks)
