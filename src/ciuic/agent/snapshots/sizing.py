"""Whether snapshots fit into the node's memory."""

import contextlib
import os
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from pathlib import Path

from ciuic.agent.snapshots.plan import Settings
from ciuic.formats.checkpoints import manifest
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.messages import Message, join
from ciuic.node.memory_limit import memory_headroom
from ciuic.system import nfs
from ciuic.system.process_tree import descendants, read_table
from ciuic_hook.shared.proc import read_sizes

_MARGIN_SHARE = 0.05
_MIN_MARGIN = 256 << 20
_BYTES_PER_CORE_S, _ALLOCATING_CORES = 4e9, 16
_ADVICE_FACTOR = 1.05  # covers rounding and the growth of parts
_SHARED_S = 30.0  # between two measurements of shared pages, which walk the workers' page tables


class Source(StrEnum):
    """What sets a limit."""

    JOB = "job"
    MACHINE = "machine"
    SETTING = "setting"


@dataclass(frozen=True, kw_only=True)
class Limit:
    """`left`: the bytes of `total` that are not in use, by snapshots or anything else."""

    source: Source
    total: int
    left: int

    def margin(self, snapshot_bytes: int) -> int:
        """What must stay unused. At most as much as the snapshots take: giving up small ones helps nobody."""
        if self.source is Source.SETTING:
            return 0
        return min(snapshot_bytes, max(_MIN_MARGIN, int(self.total * _MARGIN_SHARE)))


def expected_bytes(settings: Settings, own: Collection[int], replicas: Collection[int]) -> tuple[int, int]:
    """Own and replica bytes of one snapshot once all ranks have come, from the sizes of the parts so far."""

    def of_node(parts: Collection[int]) -> int:
        return sum(parts) + max(0, settings.ranks_per_node - len(parts)) * max(parts, default=0)

    replicates = settings.replicate and settings.nodes > 1
    return of_node(own or replicas), max(of_node(own), of_node(replicas)) if replicates else 0


def _needed(limit: Limit, settings: Settings, own: int, replicas: int, reserve: int) -> int:
    snapshots = 2 * (own + replicas)
    for_saves = max(reserve, own if settings.background else 0)  # the built-in trainer's copy
    return snapshots + limit.margin(snapshots) + (0 if limit.source is Source.SETTING else for_saves)


def shortage(
    limits: Iterable[Limit],
    settings: Settings,
    *,
    own: int,
    replicas: int,
    held: int,
    expected: tuple[int, int] | None = None,
    reserve: int = 0,
) -> str:
    """Why two snapshots do not fit, or "". `own`, `replicas`: bytes of one snapshot; `held`: bytes in use for them.

    The message names the need for the `expected` own and replica bytes. `reserve`: for the program's own saves.
    """
    for limit in sorted(limits, key=lambda limit: limit.left):
        left = limit.left if limit.source is Source.SETTING else limit.left // settings.sharers
        if _needed(limit, settings, own, replicas, reserve) > left + held:
            spare = "" if limit.source is Source.SETTING else Message("snapshot_server.with_reserve")
            return Message(
                "snapshot_server.no_room",
                node=settings.node,
                needed=_needed(limit, settings, *(expected or (own, replicas)), reserve)
                * _ADVICE_FACTOR
                / 1e9,
                available=max(0, left + held) / 1e9,
                advice=join([spare, _advice(limit.source)]),
            )
    return ""


def fetch_shortage(limits: Iterable[Limit], settings: Settings, *, incoming: int, held: int) -> str:
    """Why `incoming` more bytes from other nodes do not fit, or ""."""
    for limit in sorted(limits, key=lambda limit: limit.left):
        needed = incoming + limit.margin(held + incoming)
        left = limit.left if limit.source is Source.SETTING else limit.left // settings.sharers
        if needed > left:
            return Message(
                "snapshot_server.no_room_to_fetch",
                node=settings.node,
                needed=needed / 1e9,
                available=max(0, left) / 1e9,
                advice=_advice(limit.source),
            )
    return ""


def has_saved(settings: Settings, generation: int) -> bool:
    """Whether this generation has written a checkpoint, so that the trainer's copy for saves is in use already."""
    with contextlib.suppress(OSError):
        for path in manifest.directories(settings.run):
            parsed = parse_checkpoint_name(path.name)
            if parsed and parsed[1:] == (settings.attempt, generation) and nfs.exists(path / manifest.NAME):
                return True
    return False


def pressure(limits: Iterable[Limit], node: str, held: int) -> str:
    """Why memory must be given back now, or "": less than half of the margin is left."""
    for limit in limits:
        if held and limit.source is not Source.SETTING and limit.left < limit.margin(held) // 2:
            left, advice = max(0, limit.left) / 1e9, _advice(limit.source)
            return Message("snapshot_server.pressure", node=node, left=left, held=held / 1e9, advice=advice)
    return ""


def is_critical(limits: Iterable[Limit], held: int) -> bool:
    """Under pressure: whether there is no time left to write a snapshot."""
    return any(limit.left < max(_MIN_MARGIN // 2, limit.margin(held) // 4) for limit in limits)


def seconds_to_pressure(limits: Iterable[Limit], held: int) -> float:
    """At the least, however fast the program allocates."""
    speed = _BYTES_PER_CORE_S * min(_ALLOCATING_CORES, len(os.sched_getaffinity(0)))
    return min(((limit.left - limit.margin(held) / 2) / speed for limit in limits), default=float("inf"))


def _advice(source: Source) -> str:
    if source is Source.SETTING:
        return Message("snapshot_server.raise_setting")
    return Message(
        "snapshot_server.raise_request" if source is Source.JOB else "snapshot_server.machine_full"
    )


def read_limits(settings: Settings, held: int, root: Path = Path("/")) -> list[Limit]:
    """The limits that apply now."""
    limits, requested = enforced_limits(root), settings.requested_bytes
    totals = [limit.total for limit in limits if limit.source is Source.JOB]
    if requested and not any(total <= requested for total in totals):
        left = requested - held - _job_bytes()
        limits.insert(len(totals), Limit(source=Source.JOB, total=requested, left=left))
    if settings.limit_bytes:
        limits.append(
            Limit(source=Source.SETTING, total=settings.limit_bytes, left=settings.limit_bytes - held)
        )
    return limits


def enforced_limits(root: Path = Path("/")) -> list[Limit]:
    """Those at which the kernel kills: of the control groups, and of the machine."""
    limits = [Limit(source=Source.JOB, total=total, left=left) for total, left in memory_headroom(root)]
    machine = read_sizes(root / "proc/meminfo")
    if "MemAvailable" in machine:
        limits = [limit for limit in limits if limit.total < machine["MemTotal"]]
        limits.append(Limit(source=Source.MACHINE, total=machine["MemTotal"], left=machine["MemAvailable"]))
    return limits


def _job_bytes() -> int:
    """Anonymous memory of the agent and its descendants."""
    agent = os.getppid()
    return anonymous_bytes(frozenset({agent, *(item.pid for item in descendants(read_table(), [agent]))}))


def anonymous_bytes(pids: frozenset[int]) -> int:
    """Pages that these processes share since a fork count once."""
    resident = sum(read_sizes(f"/proc/{pid}/status").get("RssAnon", 0) for pid in pids)
    return max(0, resident - _counted_again(pids, time.monotonic() // _SHARED_S))


@lru_cache(maxsize=1)
def _counted_again(pids: frozenset[int], _period: float) -> int:
    """By how much the sum of RssAnon is too large; 0 before Linux 5.3, which added Pss_Anon."""
    rollups = (read_sizes(f"/proc/{pid}/smaps_rollup") for pid in pids)
    return sum(fields["Anonymous"] - fields["Pss_Anon"] for fields in rollups if "Pss_Anon" in fields)
