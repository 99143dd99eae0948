"""Writes torch's flight recorders when the node agent asks, as `ciuic.formats.protocol.evidence` describes.

This needs the interpreter for a moment, which a rank that waits in a collective has released.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import threading
from typing import Any

from ciuic_hook.shared import process_role
from ciuic_hook.shared.atomic import replace_file
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.measuring import point_to_point
from ciuic_hook.shared.record import read_record, record_path

_WAKE, _FLIGHT = ".wake", ".flight"
_SIZES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
_DUMPS = ("TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
_PIPE = "TORCH_NCCL_DEBUG_INFO_PIPE_FILE"
_offered_by = 0


def offer(page: str) -> None:
    """Answer requests beside this progress record, in a thread that sleeps until one comes. Once per process."""
    global _offered_by  # noqa: PLW0603
    if _offered_by == os.getpid():
        return
    with contextlib.suppress(FileExistsError):  # of an earlier process of the same command
        os.mkfifo(page + _WAKE, 0o600)
    wake = os.open(page + _WAKE, os.O_RDWR)  # with a writing end of our own it never reads as closed
    arguments = ("the flight recorder", _serve, wake, page + _FLIGHT)
    threading.Thread(target=attempt, args=arguments, name="ciuic-evidence", daemon=True).start()
    _offered_by = os.getpid()


def _serve(wake: int, path: str) -> None:
    while os.read(wake, 1):
        replace_file(path, recorded())


def recorded() -> bytes:
    """NCCL's and Gloo's flight recorders, which are separate, as one JSON dump; b"" if both are empty."""
    import torch.distributed as dist
    from torch._C import _distributed_c10d as c10d

    merged: dict[str, Any] = {"entries": [], "pg_config": {}}
    for name in ("_dump_nccl_trace_json", "_dump_fr_trace_json"):
        dump: Any = getattr(c10d, name, None)
        found = json.loads(dump(True, False)) if dump else {}
        merged = found | {
            "entries": merged["entries"] + found.get("entries", []),
            "pg_config": merged["pg_config"] | (found.get("pg_config") or {}),
        }
    merged["entries"].sort(key=lambda entry: entry.get("time_created_ns", 0))
    world = sys.modules["torch.distributed.distributed_c10d"]._world  # noqa: SLF001
    for group, name in dict(world.pg_names).items():  # Gloo records no members
        merged["pg_config"].setdefault(name, {"ranks": str(dist.get_process_group_ranks(group))})
    record = read_record(record_path(process_role.directory(), process_role.node(), os.getpid()))
    merged["waits"] = record is not None and bool(record.waits)
    merged["point_to_point"] = point_to_point.recorded()
    empty = not (merged["entries"] or merged["point_to_point"])
    return b"" if empty else json.dumps(merged, separators=(",", ":")).encode()


def switch_on(page: str, version: str) -> None:
    """Before the first process group. torch aborts if it cannot make NCCL's pipe, so only a rank may name its place."""
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    size = next(filter(None, map(os.environ.get, _SIZES)), "256")
    for name in _SIZES:
        os.environ.setdefault(name, size)
    if release >= (2, 11):  # these warn of the old name
        del os.environ[_SIZES[1]]
    folder = os.path.dirname(page)
    dump = "TORCH_NCCL_DEBUG_INFO_TEMP_FILE" if release < (2, 8) else "TORCH_FR_DUMP_TEMP_FILE"
    named = (os.environ.get(name, page) for name in (*_DUMPS, _PIPE))
    if os.access(folder, os.W_OK) and all(path.startswith(os.path.dirname(folder)) for path in named):
        os.environ[_PIPE] = os.environ[dump] = page + ".nccl-"
