"""Reads rows of the tensors in a safetensors or PyTorch file. Pickled code is never run."""

import json
import math
import pickle
import zipfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from ciuic.messages import Message
from ciuic.system.errors import plainly
from ciuic.trainer.runtime.errors import ConfigError, TrainerError

_LENGTH_BYTES = 8  # a safetensors file starts with the length of its JSON header
_TYPES = {
    "F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2, "F8_E8M0": torch.float8_e8m0fnu,
    "F8_E4M3FNUZ": torch.float8_e4m3fnuz, "F8_E5M2FNUZ": torch.float8_e5m2fnuz,
    "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8,
}  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A tensor in a weight file. `read` takes a slice of its first dimension."""

    shape: tuple[int, ...]
    read: Callable[[slice], torch.Tensor]


def entries(path: Path) -> dict[str, Entry]:
    """The tensors of a file by name. Raises ConfigError if it cannot be opened."""
    try:
        if path.suffix == ".safetensors":
            with path.open("rb") as file, safe_open(path, framework="np"):  # which validates the header
                header = json.loads(file.read(int.from_bytes(file.read(_LENGTH_BYTES), "little")))
                return {
                    name: Entry(shape=tuple(info["shape"]), read=partial(_read, path, file.tell(), info))
                    for name, info in header.items()
                    if name != "__metadata__"
                }
        tensors = torch.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
        return {
            name: Entry(shape=tuple(value.shape), read=value.detach().__getitem__)
            for name, value in tensors.items()
        }
    except (pickle.UnpicklingError, AttributeError, LookupError, EOFError) as error:
        raise ConfigError(f"[model] init_from: {path} is damaged or holds more than plain tensors") from error
    except (OSError, ValueError, RuntimeError, SafetensorError) as error:
        raise ConfigError(f"[model] init_from: {path} cannot be loaded: {error}") from error


def _read(path: Path, data_start: int, info: dict[str, Any], rows: slice) -> torch.Tensor:
    """A plain read: safetensors would read the whole tensor, or map it, which turns an I/O error into SIGBUS.

    Raises:
        TrainerError: the read failed. Unlike a ConfigError, this lets the run restart.
    """
    if info["dtype"] not in _TYPES:
        raise ConfigError(Message("models.weight_type", path=path, kind=info["dtype"]))
    length, *row = info["shape"]
    first, last, _ = rows.indices(length)
    value = torch.empty(last - first, *row, dtype=_TYPES[info["dtype"]])
    try:
        with path.open("rb") as file:
            file.seek(data_start + info["data_offsets"][0] + first * math.prod(row) * value.itemsize)
            count = file.readinto(value.view(torch.uint8).numpy())
    except OSError as error:
        raise TrainerError(Message("models.unreadable", path=path, why=plainly(error))) from error
    if count < value.nbytes:
        raise TrainerError(Message("models.truncated", path=path))
    return value
