"""A `torch.save` or safetensors file in shared memory that is refilled in place, at the cost of one copy of each tensor.

The former is an uncompressed zip archive. The tensors' records come first and stay where they are; the pickle and the
zip directory follow and are rewritten each time. As with `torch.serialization.set_crc32_options(False)`, tensor records
have no CRC: the snapshot server computes checksums in the background.
"""

from __future__ import annotations

import io
import json
import os
import pickle
import struct
import sys
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from ciuic_hook.shared.snapshots.arena import ALIGNMENT, Arena, Device, Tensor, identity

_ZIP64 = 0xFFFF_FFFF  # in a 32-bit field: the value is in the extra field
_ZIP_VERSION = 45
_HEAD = (("version", b"3\n"), ("byteorder", sys.byteorder.encode()))
_SAFETENSORS_TYPES = {
    **{
        f"torch.{kind}{bits}": f"{kind[0].upper()}{bits}"
        for kind in ("float", "int", "uint")
        for bits in (8, 16, 32, 64)
    },
    "torch.bfloat16": "BF16",
    "torch.bool": "BOOL",
    "torch.float8_e4m3fn": "F8_E4M3",
    "torch.float8_e5m2": "F8_E5M2",
}


@dataclass(frozen=True)
class Safetensors:
    """What `safetensors.torch.save_file` takes."""

    tensors: Mapping[str, Tensor]
    metadata: Mapping[str, str] | None = None


class Packed(NamedTuple):
    """A file that its caller has laid out. `records` is the same object for as long as the tensors keep their places."""

    records: Records
    tensors: list[Tensor]


@dataclass(frozen=True)
class _Storage:
    number: int
    size: int


class _Preamble(pickle.Pickler):
    """The start of a pickle: what rebuilds each record's tensor. The rest refers to it through pickle's memo.

    Only this part needs `persistent_id`, which costs a call for every object, and it changes only with the records.
    """

    def __init__(self, tensors: list[Tensor]) -> None:
        import torch

        file = io.BytesIO()
        super().__init__(file, protocol=torch.serialization.DEFAULT_PROTOCOL)
        self._storage_type = torch.UntypedStorage
        self.arguments = [
            (_Storage(number, each.nbytes), 0, (*each.shape,), _strides(each.shape), False, None, each.dtype)
            for number, each in enumerate(tensors)
        ]
        self.dump(self.arguments)
        self.data = file.getvalue().removesuffix(pickle.STOP)

    def persistent_id(self, value: Any) -> Any:
        if type(value) is _Storage:
            return ("storage", self._storage_type, str(value.number), "cpu", value.size)
        return None


class _Pickler(pickle.Pickler):
    """Pickles a state for `torch.load`, and collects its tensors. `data` is valid if the preamble describes those."""

    def __init__(self, state: Any, preamble: _Preamble) -> None:
        import torch

        file = io.BytesIO()
        super().__init__(file, protocol=torch.serialization.DEFAULT_PROTOCOL)
        self.memo, self._arguments = preamble.memo, preamble.arguments  # the memo is copied
        self._rebuild = torch._utils._rebuild_tensor_v3  # noqa: SLF001
        self._plain = (torch.Tensor, torch.nn.Parameter)
        self._refused = (torch.Tensor, torch.TypedStorage, torch.UntypedStorage)
        self.tensors: list[Tensor] = []
        self._numbers: dict[object, int] = {}
        self.dump(state)
        self.data = preamble.data + file.getvalue()[2:]  # without a second protocol mark

    def reducer_override(self, value: Any) -> Any:
        if type(value) not in self._plain:
            # A DTensor pickles itself as its local tensor and its sharding.
            if issubclass(type(value), self._refused) and type(value).__name__ != "DTensor":
                raise TypeError(f"a snapshot cannot hold a {type(value).__name__}")
            return NotImplemented
        number = self._numbers.setdefault(identity(value), len(self.tensors))
        if number == len(self.tensors):  # tied weights stay tied
            self.tensors.append(value.detach())
        return self._rebuild, self._arguments[number] if number < len(self._arguments) else ()


def _strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    strides, stride = [], 1
    for length in reversed(shape):
        strides.append(stride)
        stride *= max(length, 1)
    return tuple(reversed(strides))


def _local_header(name: str, size: int, crc: int = 0) -> bytes:
    path = f"archive/{name}".encode()
    fixed = struct.pack(
        "<IHHHHHIIIHH", 0x04034B50, _ZIP_VERSION, 0, 0, 0, 33, crc, _ZIP64, _ZIP64, len(path), 20
    )
    return fixed + path + struct.pack("<HHQQ", 1, 16, size, size)


def _directory_entry(name: str, size: int, at: int, crc: int = 0) -> bytes:
    path = f"archive/{name}".encode()
    versions = struct.pack("<IHHHHHH", 0x02014B50, _ZIP_VERSION, _ZIP_VERSION, 0, 0, 0, 33)
    fields = struct.pack("<IIIHHHHHII", crc, _ZIP64, _ZIP64, len(path), 28, 0, 0, 0, 0, _ZIP64)
    return versions + fields + path + struct.pack("<HHQQQ", 1, 24, size, size, at)


def _directory_end(entries: int, size: int, at: int) -> bytes:
    return (
        struct.pack(
            "<IQHHIIQQQQ", 0x06064B50, 44, _ZIP_VERSION, _ZIP_VERSION, 0, 0, entries, entries, size, at
        )
        + struct.pack("<IIQI", 0x07064B50, 0, at + size, 1)
        + struct.pack("<IHHHHIIH", 0x06054B50, 0, 0, 0xFFFF, 0xFFFF, _ZIP64, _ZIP64, 0)
    )


class Records:
    """Where the records of tensors with these shapes and types lie in a file."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self._kinds = _kinds(tensors)
        self.headers: list[tuple[int, bytes]] = []
        self.offsets: list[int] = []
        self.size = 0
        entries = []
        for name, data in _HEAD:
            entries.append(_directory_entry(name, len(data), self.size, zlib.crc32(data)))
            self.headers.append((self.size, _local_header(name, len(data), zlib.crc32(data)) + data))
            self.size += len(self.headers[-1][1])
        for number, tensor in enumerate(tensors):
            header = _local_header(f"data/{number}", tensor.nbytes)
            offset = -(-(self.size + len(header)) // ALIGNMENT) * ALIGNMENT
            entries.append(_directory_entry(f"data/{number}", tensor.nbytes, offset - len(header)))
            self.headers.append((offset - len(header), header))
            self.offsets.append(offset)
            self.size = offset + tensor.nbytes
        self._entries = b"".join(entries)

    def fit(self, tensors: list[Tensor]) -> bool:
        return self._kinds == _kinds(tensors)

    def tail(self, pickled: bytes) -> bytes:
        """What follows the tensors."""
        crc = zlib.crc32(pickled)
        record = _local_header("data.pkl", len(pickled), crc) + pickled
        directory = self._entries + _directory_entry("data.pkl", len(pickled), self.size, crc)
        end = _directory_end(len(self.headers) + 1, len(directory), self.size + len(record))
        return record + directory + end


class _FlatRecords(Records):
    """The same for a safetensors file: a header in JSON, and the tensors without a gap."""

    def __init__(self, content: Safetensors) -> None:
        self.names, self._kinds = (
            (list(content.tensors), content.metadata),
            _kinds([*content.tensors.values()]),
        )
        index: dict[str, Any] = {"__metadata__": content.metadata} if content.metadata else {}
        end = 0
        for name, tensor in sorted(
            content.tensors.items(), key=lambda item: -item[1].element_size()
        ):  # aligned
            start, end = end, end + tensor.nbytes
            kind = _SAFETENSORS_TYPES[str(tensor.dtype)]
            index[name] = {"dtype": kind, "shape": list(tensor.shape), "data_offsets": [start, end]}
        text = json.dumps(index, separators=(",", ":")).encode()
        text += b" " * (-(len(text) + 8) % ALIGNMENT)
        self.headers = [(0, len(text).to_bytes(8, "little") + text)]
        self.offsets = [8 + len(text) + index[name]["data_offsets"][0] for name in content.tensors]
        self.size = 8 + len(text) + end


def archive_of(tensor: Tensor) -> Records:
    """A whole `torch.save` file of one tensor like this."""
    records = Records([tensor])
    records.headers.append((records.size, records.tail(_Pickler(tensor, _Preamble([tensor])).data)))
    records.size += len(records.headers[-1][1])
    return records


def _kinds(tensors: list[Tensor]) -> list[tuple[object, object]]:
    return [(tensor.shape, tensor.dtype) for tensor in tensors]


@dataclass
class _Mapping:
    """One memory file. From its first use on, it has a tensor for each record."""

    arena: Arena
    tensors: list[Tensor] | None = None


class Image:
    """One file of a rank's snapshots. It alternates between two memory files and keeps both mapped."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._records: Records | None = None
        self._preamble = _Preamble([])
        self._mappings: dict[int, _Mapping] = {}  # by inode, the last used last
        self._tensors: list[Tensor] = []
        self._tail = b""
        self.fresh = False  # the last `fill` was the first of its memory file, and slower than later ones

    def describe(self, state: Any) -> int:
        """Record everything but the tensors' numbers. Returns the size of the file."""
        if isinstance(state, bytes):
            self._tail = state
            return len(state)
        if isinstance(state, Packed):
            if state.records is not self._records:
                self.release()
            self._records, self._tensors = state
            return state.records.size
        if isinstance(state, Safetensors):
            self._tensors, known = [tensor.detach() for tensor in state.tensors.values()], self._records
            alike = isinstance(known, _FlatRecords) and known.names == (list(state.tensors), state.metadata)
            if not (known and alike and known.fit(self._tensors)):
                self.release()
                known = self._records = _FlatRecords(state)
            return known.size
        pickler = _Pickler(state, self._preamble)
        if self._records is None or not self._records.fit(pickler.tensors):
            self.release()
            self._records, self._preamble = Records(pickler.tensors), _Preamble(pickler.tensors)
            pickler = _Pickler(state, self._preamble)
            if not self._records.fit(pickler.tensors):
                raise ValueError("the state has other tensors each time it is pickled")
        self._tensors, self._tail = pickler.tensors, self._records.tail(pickler.data)
        return self._records.size + len(self._tail)

    def map(self, descriptor: int) -> None:
        """The slow part of the first `fill`, about a second for each GB. It uses no tensor."""
        if self._records is not None:
            if (inode := os.fstat(descriptor).st_ino) not in self._mappings:
                self.release(keep=1)
                self._mappings[inode] = _Mapping(Arena(self._records.size, self._device, descriptor))
            self._mappings[inode] = self._mappings.pop(inode)

    def forget(self) -> None:
        """What was described will not be written."""
        self._tensors = []

    def fill(self, descriptor: int) -> list[tuple[Tensor, Tensor]]:
        """Write what was described. Returns the copies that complete the file, as (target, source)."""
        start = self._records.size if self._records else 0
        os.ftruncate(descriptor, start + len(self._tail))
        os.pwrite(descriptor, self._tail, start)
        sources, self._tensors = self._tensors, []
        if self._records is None:
            return []
        self.map(descriptor)
        mapping = self._mappings[os.fstat(descriptor).st_ino]
        self.fresh = mapping.tensors is None
        if mapping.tensors is None:
            places = zip(self._records.offsets, sources)
            mapping.tensors = [
                mapping.arena.tensor(at, like) if like.numel() else None for at, like in places
            ]
        for at, header in self._records.headers:  # each time: damage to one would pass the next checksum
            mapping.arena.write(at, header)
        pairs = zip(mapping.tensors, sources)
        return [(target, source) for target, source in pairs if target is not None]

    def release(self, *, keep: int = 0) -> None:
        """Unmap all memory files but the `keep` last used."""
        while len(self._mappings) > keep:
            self._mappings.pop(next(iter(self._mappings))).arena.release()
