"""The file in which a rank names its current batch, and the tensors that describe a batch."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

SUFFIX = ".batch"  # after the path of the rank's progress record


class Record:
    """A file with one line of JSON, rewritten in place. What follows that line is left over from a longer one."""

    def __init__(self, page: str, suffix: str = SUFFIX) -> None:
        self._file = -1
        with contextlib.suppress(OSError):
            self._file = os.open(page and page + suffix, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)

    def write(self, **facts: Any) -> None:
        with contextlib.suppress(OSError):
            os.pwrite(self._file, json.dumps(facts).encode() + b"\n", 0)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            os.close(self._file)
        self._file = -1


def named_tensors(batch: Any) -> list[tuple[str, Any]]:
    """A batch's first tensors, each with its key or an empty name."""
    return list(islice(_tensors(batch, "", 3), 16))


def _tensors(value: Any, name: str, depth: int) -> Iterator[tuple[str, Any]]:
    if isinstance(value, sys.modules["torch"].Tensor):
        if value.dim() and not value.is_nested:
            yield name, value
    elif depth and isinstance(value, Mapping):
        for key in islice(value, 16):
            field = key[:32] if isinstance(key, str) and key.isidentifier() else ""
            yield from _tensors(value[key], field, depth - 1)
    elif depth and isinstance(value, (list, tuple)):
        for item in value[:16]:
            yield from _tensors(item, name, depth - 1)
