"""A rank's flight recorder: have torch write it, and keep what tells where the rank stands. Reading is pure."""

import io
import json
import os
import pickle
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.formats.protocol.evidence import FLIGHT, NCCL, WAKE, Collective
from ciuic.messages import Message

KEPT = 6  # entries of each group
PROGRAM_S = 0.5  # a program that can answer at all has done so by then
NCCL_S = 2.0  # torch looks at its pipe once a second, and then writes the dump
_NEWEST = 2
_USUAL = 2  # so often a call was made before what it follows is a habit
_DONE = frozenset({"completed"})


class RecorderError(Exception):
    """Why there are no entries, in words."""


def ask_nccl(page: Path, rank: int) -> bool:
    """Have NCCL's own thread write its recorder, which it does within about a second. False if there is none."""
    try:
        Path(f"{page}{NCCL}{rank}").unlink(missing_ok=True)
        _knock(Path(f"{page}{NCCL}{rank}.pipe"))
    except (RecorderError, OSError):
        return False
    return True


def ask(page: Path, rank: int, *, seconds: float, nccl_asked: bool = False) -> dict[str, Any]:
    """The recorder of the worker with this progress record. `nccl_asked`: `ask_nccl` has succeeded already.

    The program's own answer is preferred, because it includes Gloo. NCCL's thread also answers while the interpreter
    is stuck.

    Raises:
        RecorderError: the program has none, or did not answer in so many seconds.
    """
    wake, own, nccl = Path(f"{page}{WAKE}"), Path(f"{page}{FLIGHT}"), Path(f"{page}{NCCL}{rank}")
    nccl_asked = nccl_asked or ask_nccl(page, rank)
    listens = wake.exists()
    if not listens and not nccl_asked:
        raise RecorderError(Message("agent.recorder_unsupported"))
    if listens:
        own.unlink(missing_ok=True)
        _knock(wake)
    began = time.monotonic()
    while True:
        waited = time.monotonic() - began
        answers = [own] if listens else []
        if nccl_asked and (not listens or waited >= min(PROGRAM_S, seconds)):
            answers.append(nccl)
        for answer in answers:
            if answer.exists() and (found := _read(answer)) is not None:
                return found
        if waited >= seconds:
            raise RecorderError(Message("agent.timeout", seconds=seconds))
        time.sleep(0.02)


def last_collectives(dump: Mapping[str, Any]) -> tuple[Collective, ...]:
    """Each process group's oldest unfinished and newest entries in torch's dump, and the hook's sends and receives.

    The shape (JSON or unpickled) is that of `torch.distributed.flight_recorder`, format 2.x.
    """
    configured = dump.get("pg_config") or {}
    recorded = dump.get("entries") or []
    entries = [entry for entry in recorded if not entry.get("is_p2p")]
    calls = _with_implied_ends([_collective(entry, configured) for entry in entries], entries)
    threads = [str(entry.get("thread_id", "")) for entry in entries]
    groups: dict[str, list[Collective]] = {}
    for item in _marked(calls, threads, _complete_since(recorded)):
        groups.setdefault(item.group, []).append(item)
    kept = (item for found in groups.values() for item in _kept(sorted(found, key=lambda one: one.seq)))
    messages = (
        Collective(
            group=f"{group}/{tag}:{ends[0]}→{ends[1]}",
            ranks=tuple(ends),
            seq=seq,
            name=name,
            sizes="",
            done=done,
        )
        for (name, group, tag, *ends), seq, done in dump.get("point_to_point", ())
    )
    return (*kept, *messages)


def _kept(calls: Sequence[Collective]) -> Sequence[Collective]:
    """Under NCCL the host queues ahead of the device, so the call that is stuck may be far from the newest."""
    stuck = next((at for at, call in enumerate(calls) if not call.done), len(calls))
    start = max(0, min(stuck - 1, len(calls) - KEPT))
    rest = calls[start:]
    return rest if len(rest) <= KEPT else [*rest[: KEPT - _NEWEST], *rest[-_NEWEST:]]


def _backend(entry: Mapping[str, Any]) -> str:
    return str(entry["profiling_name"]).rpartition(":")[0]


def _with_implied_ends(calls: Sequence[Collective], entries: Sequence[Mapping[str, Any]]) -> list[Collective]:
    """NCCL runs a group's calls in order, and records no end for the parts of a coalesced call."""
    ordered = {call.group for call, entry in zip(calls, entries, strict=True) if _backend(entry) == "nccl"}
    last_done = {call.group: call.seq for call in calls if call.done and call.group in ordered}
    return [replace(call, done=True) if call.seq <= last_done.get(call.group, -1) else call for call in calls]


def _complete_since(entries: Sequence[Mapping[str, Any]]) -> float:
    """From when on no call is missing: each backend has its own ring buffer, and NCCL's fills faster."""
    oldest = {_backend(entry): entry for entry in reversed(entries)}
    return max((_time(entry) for entry in oldest.values() if entry.get("record_id")), default=0.0)


def _time(entry: Mapping[str, Any]) -> float:
    return int(entry.get("time_created_ns") or 0) / 1e9


def _collective(entry: Mapping[str, Any], configured: Mapping[str, Any]) -> Collective:
    group, description = (*entry["process_group"], "")[:2]
    name = description if description not in {"", "undefined"} else f"group {group}"
    return Collective(
        group=f"{group}:{name}",
        ranks=_ranks(configured.get(group) or configured.get(name)),
        seq=int(entry["collective_seq_id"]),
        name=str(entry["profiling_name"]).rpartition(":")[2],
        sizes=_sizes(entry),
        done=bool(entry.get("retired")) or entry.get("state") in _DONE,
        at=_time(entry),
    )


def _marked(calls: Sequence[Collective], threads: Sequence[str], since: float) -> list[Collective]:
    """The calls with those marked that came out of turn: of all from `since` on, of which little is kept.

    A call is ordered only against the process groups that its thread uses: those of a background save interleave freely.
    """
    uses = {(thread, call.group) for call, thread in zip(calls, threads, strict=True)}
    before: dict[tuple[str, ...], set[tuple[str, ...]]] = {}
    times: Counter[tuple[str, ...]] = Counter()
    marked: list[Collective] = []
    previous: dict[str, tuple[str, ...]] = {}
    for call, thread in zip(calls, threads, strict=True):
        if call.at < since:
            marked.append(call)
            continue
        last = previous.get(thread, ())
        kind = (call.group, call.name, call.sizes)
        odd = times[kind] >= _USUAL and last not in before[kind]
        marked.append(replace(call, out_of_turn=odd))
        before.setdefault(kind, set()).add(last)
        times[kind] += 1
        previous |= {user: kind for user, group in uses if group == call.group}
    return marked


def _sizes(entry: Mapping[str, Any]) -> str:
    return f"{_shape(entry.get('input_sizes'))}→{_shape(entry.get('output_sizes'))}"[:120]


def _shape(sizes: Sequence[Sequence[int]] | None) -> str:
    return "+".join("×".join(str(number) for number in size) or "1" for size in sizes or [])


def _ranks(configured: Mapping[str, Any] | None) -> tuple[int, ...]:
    value = configured.get("ranks") if configured else None
    try:
        return tuple(int(rank) for rank in (json.loads(value) if isinstance(value, str) else value or ()))
    except (TypeError, ValueError):
        return ()


def _knock(fifo: Path) -> None:
    try:
        descriptor = os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)
    except OSError as error:  # nobody reads at the other end
        raise RecorderError(Message("agent.recorder_closed", error=error.strerror)) from error
    try:
        os.write(descriptor, b"1\n" if fifo.suffix == ".pipe" else b"1")
    finally:
        os.close(descriptor)


class _Plain(pickle.Unpickler):
    """Numbers, strings and containers only: a pickle of anything else would run code."""

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"{module}.{name} is none of the plain types")


def _read(path: Path) -> dict[str, Any] | None:
    """The dump, None while it is being written."""
    data = path.read_bytes()
    if not data:
        if path.suffix == FLIGHT:
            raise RecorderError(Message("agent.nothing_recorded"))
        return None
    try:
        found = json.loads(data) if data[:1] == b"{" else _Plain(io.BytesIO(data)).load()
    except (ValueError, EOFError, pickle.UnpicklingError):
        return None
    return found if isinstance(found, dict) else None
