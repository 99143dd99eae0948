"""Tells from a file's first and last bytes whether it was written to the end."""

from __future__ import annotations

import json
import os
import zipfile
from typing import BinaryIO

_TENSORS = (".pt", ".pth", ".ckpt", ".bin", ".safetensors", ".distcp", ".npz", ".pkl", ".tar", ".json")
_LEGACY_TORCH = b"\x80\x02\x8a\x0a"  # pickles followed by raw data
_MOST_JSON = 1 << 26


def is_whole(path: str) -> bool | None:
    """For zip (torch.save, npz), safetensors, pickle and JSON; None if the format does not tell."""
    size = os.path.getsize(path)
    if not size:
        return False if path.endswith(_TENSORS) else None
    with open(path, "rb") as file:
        head = file.read(9)
        if head.startswith(b"PK\x03\x04"):
            return zipfile.is_zipfile(file)
        if path.endswith(".safetensors") and head.endswith(b"{"):
            return _safetensors_size(file, int.from_bytes(head[:8], "little")) == size
        if head[:2] in {b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05"} and head[:4] != _LEGACY_TORCH:
            file.seek(-1, os.SEEK_END)
            return None if file.read(1) == b"." else False  # any byte of the data may be a full stop
        if path.endswith(".json") and head.lstrip()[:1] in {b"{", b"["} and size < _MOST_JSON:
            return _is_json(head + file.read())
    return None


def _is_json(data: bytes) -> bool | None:
    try:
        json.loads(data)
    except ValueError as error:
        return None if str(error).startswith("Extra data") else False  # one value per line
    return True


def _safetensors_size(file: BinaryIO, header_size: int) -> int | None:
    file.seek(8)
    try:
        tensors = json.loads(file.read(min(header_size, _MOST_JSON)))
        ends = [int(item["data_offsets"][1]) for name, item in tensors.items() if name != "__metadata__"]
    except (ValueError, LookupError, TypeError):
        return None
    return 8 + header_size + max(ends, default=0)
