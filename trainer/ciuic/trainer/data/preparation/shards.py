"""Appends tokens to the shard files of one split."""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from ciuic.config.sections.data import SUPERVISED_BIT
from ciuic.formats.checkpoints.manifest import digest_file
from ciuic.trainer.data.preparation.output import FileEntry, ShardEntry, SplitEntry


@dataclass(kw_only=True)
class SplitState:
    """`shards` has the token count of each file."""

    shards: list[int] = field(default_factory=list)
    records: int = 0
    supervised: int = 0


class SplitWriter:
    """Writes a split's shards. Text fills each exactly; conversations never span two, and have a lengths file."""

    def __init__(
        self, folder: Path, name: str, state: SplitState, *, dtype: str, limit: int, conversations: bool
    ) -> None:
        self._folder, self._name, self._state, self._limit = folder, name, state, limit
        self._dtype: np.dtype[np.integer] = np.dtype(dtype).newbyteorder("<")
        self._lengths = folder / f"{name}-lengths.bin" if conversations else None
        self._unsynced: set[Path] = set()
        if self._lengths:
            self._lengths.touch()

    def append(self, tokens: Any, lengths: Any) -> None:
        state, start, ends = self._state, 0, np.cumsum(lengths)
        state.records += len(lengths)
        if self._lengths:
            state.supervised += int(np.count_nonzero(tokens >= SUPERVISED_BIT))
            self._write(self._lengths, lengths.astype("<u4"))
        while start < len(tokens):
            stop = min(start + self._limit - state.shards[-1], len(tokens)) if state.shards else start
            if self._lengths and stop > start:
                least = (
                    start if state.shards[-1] else ends[ends > start][0]
                )  # an oversized record stays whole
                stop = int(ends[ends <= stop].max(initial=least))
            if stop <= start:
                state.shards.append(0)
                continue
            self._write(self._path(len(state.shards) - 1), tokens[start:stop].astype(self._dtype))
            state.shards[-1] += stop - start
            start = stop

    def sync(self) -> None:
        while self._unsynced:
            with self._unsynced.pop().open("ab") as file:
                os.fsync(file.fileno())

    def index_entry(self) -> SplitEntry:
        state = self._state
        shards = [_shard_entry(self._path(number), count) for number, count in enumerate(state.shards)]
        if not self._lengths:
            return {"shards": shards}
        return {
            "shards": shards,
            "records": state.records,
            "supervised_tokens": state.supervised,
            "lengths": _file_entry(self._lengths),
        }

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._name}-{number:05d}.bin"

    def _write(self, path: Path, values: Any) -> None:
        with path.open("ab") as file:
            file.write(values.tobytes())
        self._unsynced.add(path)


def _file_entry(path: Path) -> FileEntry:
    return {"file": path.name, "bytes": path.stat().st_size, "xxh3": digest_file(path)}


def _shard_entry(path: Path, tokens: int) -> ShardEntry:
    return {"file": path.name, "tokens": tokens, "bytes": path.stat().st_size, "xxh3": digest_file(path)}
