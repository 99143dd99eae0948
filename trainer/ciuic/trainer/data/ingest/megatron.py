"""Megatron-LM indexed datasets: token ids in PREFIX.bin, document boundaries in PREFIX.idx."""

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError

_MAGIC = b"MMIDIDX\0\0"
_HEADER = struct.Struct("<9sQBQQ")  # magic, version, dtype code, sequences, document boundaries
_DTYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2", 9: "<u4", 10: "<u8"}
_DOCUMENTS_PER_READ = 1 << 14


def token_documents(data: IO[bytes], path: Path) -> Iterator[tuple[int, Any]]:
    """(document number, token ids) from the open .bin file at `path`."""
    index = path.with_suffix(".idx")
    dtype, sequences, boundaries = _read_header(index)
    mismatch = PrepareError(Message("prepare.megatron_mismatch", data=path, index=index))
    if index.stat().st_size < _HEADER.size + 12 * sequences + 8 * boundaries:
        raise mismatch
    size, position = path.stat().st_size, 0
    for number, (start, tokens) in enumerate(_extents(index, sequences, boundaries), 1):
        length = tokens * dtype.itemsize
        if start != position or not 0 <= length <= size - position:
            raise mismatch
        position += length
        yield number, np.frombuffer(data.read(length), dtype)
    if position != size:
        raise mismatch


def _read_header(index: Path) -> tuple[Any, int, int]:
    with index.open("rb") as file:
        header = file.read(_HEADER.size).ljust(_HEADER.size)
    magic, version, code, sequences, boundaries = _HEADER.unpack(header)
    if magic != _MAGIC or version != 1 or code not in _DTYPES:
        raise PrepareError(Message("prepare.megatron_index", index=index))
    return np.dtype(_DTYPES[code]), sequences, boundaries


def _extents(index: Path, sequences: int, boundaries: int) -> Iterator[tuple[int, int]]:
    """(byte offset, token count) of each document. Sequences after the last boundary are one document each."""

    def read(dtype: str, offset: int, count: int) -> list[int]:
        values: list[int] = np.fromfile(index, dtype, count, offset=_HEADER.size + offset).tolist()
        return values

    first = done = 0
    while first < sequences:
        count = min(_DOCUMENTS_PER_READ, boundaries - done)
        ends = read("<i8", 12 * sequences + 8 * done, count)
        ends = ends or list(range(first + 1, min(first + _DOCUMENTS_PER_READ, sequences) + 1))
        edges = [first, *ends, sequences]
        if edges != sorted(edges):
            return  # the caller finds the data unaccounted for
        lengths = read("<i4", 4 * first, ends[-1] - first)
        offsets = read("<i8", 4 * sequences + 8 * first, ends[-1] - first)
        for start, end in zip(edges, ends, strict=False):
            if end > start:
                yield offsets[start - first], sum(lengths[start - first : end - first])
        first, done = ends[-1], done + count
