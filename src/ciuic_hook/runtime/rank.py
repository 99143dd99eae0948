"""Registers this process as a rank.

A registration is provisional until the process joins a process group or trains. A provisional rank whose
descendant registers was only a wrapper or a launcher, and its record is removed.
"""

from __future__ import annotations

import contextlib
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic_hook.runtime import exits
from ciuic_hook.runtime.rank_state import Rank
from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.process_role import origin
from ciuic_hook.shared.programs import MANAGED_BY
from ciuic_hook.shared.progress import Phase, ProgressRecord
from ciuic_hook.shared.record import RankRecord, read_record, record_path
from ciuic_progress import VARIABLE

_PR_SET_PTRACER = 0x59616D61
# Rank, local rank and world size, as torch's launchers, Open MPI, Intel MPI and srun name them.
_TORCH = ("RANK", "LOCAL_RANK", "WORLD_SIZE")
_MPI = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "MPI_LOCALRANKID", "PMI_SIZE"),
)
_SLURM = ("SLURM_PROCID", "SLURM_LOCALID", "SLURM_STEP_NUM_TASKS")


_current: Rank | None = None
_is_helper = False
spawn_index: int | None = None  # given by `torch.multiprocessing.spawn`


def current() -> Rank | None:
    """None unless this very process has registered."""
    return _current


def after_fork() -> None:
    global _current, _is_helper
    _current, _is_helper = None, False


os.register_at_fork(after_in_child=after_fork)


def register(*, sibling: bool = False, **known: Any) -> Rank | None:
    """Register, or add `known` fields to the record. None in a process that only helps a rank.

    `sibling`: the parent is another rank of the same training.
    """
    global _current, _is_helper  # noqa: PLW0603
    if _current is not None:
        _current.update(**known)
        return _current
    if _is_helper or not _take_place_of_ancestor(sibling=sibling):
        _is_helper = True
        return None
    pid = os.getpid()
    known["managed"] = any(name in os.environ for name in MANAGED_BY)
    known["parent"] = os.getppid()
    record = RankRecord(
        pid=pid, started=process_role.status(pid)[2], page="", **{**_numbers(sibling=sibling), **known}
    )
    path = _inherited_page(record, sibling=sibling) or _own_page(record)
    rank = Rank(replace(record, page=path))
    attempt("stack dumps", rank.offer_stacks)
    attempt("access for py-spy", _allow_tracing)
    attempt("exit reporting", exits.watch, rank)
    rank.write()
    os.environ.update({VARIABLE: path, process_role.OWNER_VARIABLE: str(pid)})
    _current = rank
    return rank


def _take_place_of_ancestor(*, sibling: bool) -> bool:
    """Remove a provisional record of an ancestor. False if that ancestor is a real rank."""
    pid = os.environ.get(process_role.OWNER_VARIABLE, "")
    if not pid.isdecimal() or int(pid) == os.getpid():  # equal after exec
        return True
    path = record_path(process_role.directory(), process_role.node(), int(pid))
    owner = read_record(path)
    if owner is None or owner.exit_code is not None:
        return True
    if sibling:
        return owner.local_rank != _number("LOCAL_RANK", 0)
    if owner.confirmed or _has_reported(owner):
        return False
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    return True


def _has_reported(record: RankRecord) -> bool:
    with contextlib.closing(ProgressRecord(Path(record.page))) as page:
        return page.read().phase not in (Phase.UNKNOWN, Phase.START)


def _number(name: str, default: int) -> int:
    value = os.environ.get(name, "")
    return int(value) if value.isdecimal() else default


def _numbers(*, sibling: bool) -> dict[str, int]:
    """Rank, local rank and world size, as far as they are known before the rendezvous."""
    if origin.is_child() and "multiprocessing" in sys.modules:
        number = sys.modules["multiprocessing"].current_process().name.rpartition("-")[2]
        local = int(number) - 1 if number.isdecimal() else 0
        local = local if spawn_index is None else spawn_index
        return {"rank": local, "local_rank": local, "world_size": 0}
    if sibling:
        local = _number("LOCAL_RANK", 0)
        return {"rank": local, "local_rank": local, "world_size": _number("WORLD_SIZE", 0)}
    order = [_TORCH, *_MPI] if process_role.below_launcher() else [*_MPI, _TORCH]
    if not process_role.below_launcher() and process_role.below_srun():
        order.insert(0 if _number(_SLURM[2], 1) > 1 else len(order), _SLURM)
    names = next((names for names in order if names[0] in os.environ and names[2] in os.environ), _TORCH)
    local = _number(names[1], 0)
    return {"rank": _number(names[0], local), "local_rank": local, "world_size": _number(names[2], 1)}


def _inherited_page(record: RankRecord, *, sibling: bool) -> str:
    """The progress record that the agent made, if no launcher stands between the agent and this process."""
    path = os.environ.get(VARIABLE, "")
    launched = sibling or origin.is_child() or process_role.below_launcher() or process_role.below_srun()
    if (
        launched
        or record.managed
        or not os.path.exists(path)
        or os.path.basename(path).rpartition("-")[2].startswith("p")
    ):
        return ""
    if any(names[0] in os.environ and names[1] in os.environ for names in _MPI):
        return ""
    with contextlib.closing(ProgressRecord(Path(path))) as page:
        return path if page.read().rank == record.rank else ""


def _own_page(record: RankRecord) -> str:
    path = os.path.join(process_role.directory(), f"{process_role.node()}-p{record.pid}")
    before = read_record(record_path(process_role.directory(), process_role.node(), record.pid))
    if before is None or before.started != record.started:  # after exec, the agent has the file mapped
        Path(path).unlink(missing_ok=True)
        ProgressRecord.create(Path(path), rank=record.rank).close()
    return path


def _allow_tracing() -> None:
    """Under Yama only ancestors may attach, and py-spy is a child of the agent."""
    import ctypes

    agent = process_role.agent()
    if agent:
        ctypes.CDLL(None).prctl(_PR_SET_PTRACER, ctypes.c_ulong(agent), 0, 0, 0)  # fails without Yama
