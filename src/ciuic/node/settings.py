"""Read the kernel settings and resource limits that affect training speed."""

import os
import re
import resource
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ciuic.formats.layout import by_number
from ciuic.messages import Message, join
from ciuic.node.affinity import beside_gpus, written

_THP = Path("kernel/mm/transparent_hugepage")
_OPEN_FILES = 65_536
_SWAPPINESS = 10


class State(StrEnum):
    """ABSENT: this kernel or machine has no such setting. UNKNOWN: it cannot be read."""

    OK = "ok"
    WRONG = "wrong"
    ABSENT = "absent"
    UNKNOWN = "unknown"


@dataclass(frozen=True, kw_only=True)
class Setting:
    """`paths` are where root writes `value`; none for limits, which come with the process."""

    name: str
    found: str
    wanted: str
    state: State
    why: str
    fix: str = ""
    value: str = ""
    paths: tuple[Path, ...] = ()


def read_settings(
    sys: Path = Path("/sys"), proc: Path = Path("/proc"), environment: Mapping[str, str] = os.environ
) -> list[Setting]:
    """All of them, of this node and this process."""
    return [
        *_huge_pages(sys),
        _one(
            "numa_balancing",
            proc / "sys/kernel/numa_balancing",
            "0",
            Message("tune.numa_balancing_why"),
        ),
        _one(
            "zone_reclaim_mode",
            proc / "sys/vm/zone_reclaim_mode",
            "0",
            Message("tune.zone_reclaim_why"),
        ),
        _swappiness(proc),
        _governor(sys),
        _memlock(),
        _open_files(),
        _threads(environment),
        _cpus(sys, frozenset(os.sched_getaffinity(0))),
    ]


def selected(text: str) -> str:
    """The value in force: of `always [madvise] never` the one in brackets."""
    found = re.search(r"\[([^\]]*)\]", text)
    return found.group(1) if found else text.strip()


def _huge_pages(sys: Path) -> Iterator[Setting]:
    """Both switches; and sizes that have a switch of their own which does not follow (kernel 6.8 and later)."""
    why = Message("tune.huge_pages_why")
    for name in ("enabled", "defrag"):
        yield _one(f"transparent_hugepage/{name}", sys / _THP / name, "never", why)
    sizes = sorted((sys / _THP).glob("hugepages-*kB/enabled"), key=lambda path: by_number(path.parent.name))
    for path in sizes:
        item = _one(f"transparent_hugepage/{path.parent.name}", path, "never", why)
        if item.found != "inherit" and item.state is State.WRONG:
            yield item


def _one(name: str, path: Path, wanted: str, why: str) -> Setting:
    try:
        found = selected(path.read_text(encoding="ascii"))
    except FileNotFoundError:
        return Setting(name=name, found="", wanted=wanted, state=State.ABSENT, why=why)
    except (OSError, ValueError) as error:
        return Setting(name=name, found=f"({error})", wanted=wanted, state=State.UNKNOWN, why=why)
    right = found == wanted
    return Setting(
        name=name,
        found=found,
        wanted=wanted,
        state=State.OK if right else State.WRONG,
        why=why,
        fix="" if right else Message("tune.as_root", command=f"echo {wanted} > {path}"),
        value=wanted,
        paths=(path,),
    )


def _swappiness(proc: Path) -> Setting:
    path = proc / "sys/vm/swappiness"
    item = _one("swappiness", path, str(_SWAPPINESS), Message("tune.swappiness_why"))
    low = item.found.isdecimal() and int(item.found) <= _SWAPPINESS
    if not low:
        return item
    return Setting(name=item.name, found=item.found, wanted=f"≤ {_SWAPPINESS}", state=State.OK, why=item.why)


def _governor(sys: Path) -> Setting:
    name, wanted, why = "cpu governor", "performance", Message("tune.governor_why")
    paths = sorted((sys / "devices/system/cpu").glob("cpu[0-9]*/cpufreq/scaling_governor"), key=str)
    items = [_one(name, path, wanted, why) for path in paths]
    if not items:
        return Setting(name=name, found="", wanted=wanted, state=State.ABSENT, why=why)
    found = ", ".join(sorted({item.found for item in items}))
    wrong = tuple(path for item in items if item.state is State.WRONG for path in item.paths)
    state = State.WRONG if wrong else min((item.state for item in items), key=list(State).index)
    fix = Message("tune.as_root", command=f"cpupower frequency-set -g {wanted}") if wrong else ""
    return Setting(
        name=name, found=found, wanted=wanted, state=state, why=why, fix=fix, value=wanted, paths=wrong
    )


def raise_limits() -> None:
    """As far as this process may by itself, for it and for what it starts: agents do, before they start anything."""
    for which, enough in (
        (resource.RLIMIT_MEMLOCK, resource.RLIM_INFINITY),
        (resource.RLIMIT_NOFILE, _OPEN_FILES),
    ):
        soft, hard = resource.getrlimit(which)
        wanted = hard if enough == resource.RLIM_INFINITY or _within(hard, enough) else enough
        if _within(soft, wanted):
            resource.setrlimit(which, (wanted, hard))


def _within(limit: int, other: int) -> bool:
    """Whether the first is lower than the second, where a negative one is none."""
    return limit != resource.RLIM_INFINITY and (other == resource.RLIM_INFINITY or limit < other)


def _memlock() -> Setting:
    why = Message("tune.memlock_why")
    return _of_process("memlock limit", resource.RLIMIT_MEMLOCK, resource.RLIM_INFINITY, "MEMLOCK", why)


def _open_files() -> Setting:
    why = Message("tune.open_files_why")
    return _of_process("open files limit", resource.RLIMIT_NOFILE, _OPEN_FILES, "NOFILE", why)


def _of_process(name: str, which: int, enough: int, word: str, why: str) -> Setting:
    """What counts is the hard limit: agents raise the other one to it."""
    soft, hard = resource.getrlimit(which)
    right = not _within(hard, enough)
    systemd = "infinity" if enough == resource.RLIM_INFINITY else str(enough)
    return Setting(
        name=name,
        found=_limit(soft)
        if soft == hard
        else Message("tune.soft_and_hard", soft=_limit(soft), hard=_limit(hard)),
        wanted=_limit(enough) if enough == resource.RLIM_INFINITY else f"≥ {enough}",
        state=State.OK if right else State.WRONG,
        why=why,
        fix="" if right else Message("tune.limit_fix", name=word, value=systemd),
    )


def _threads(environment: Mapping[str, str]) -> Setting:
    """Where it is set, it is handed on to the workers; else they get 1, or on GPUs their share of the cores."""
    name, wanted, why = (
        "OMP_NUM_THREADS",
        "1",
        Message("tune.threads_why"),
    )
    found = environment.get(name, "")
    right = found in {"", wanted}
    return Setting(
        name=name,
        found=found or Message("tune.threads_unset"),
        wanted=wanted,
        state=State.OK if right else State.WRONG,
        why=why,
        fix="" if right else Message("tune.threads_fix", name=name),
    )


def _cpus(sys: Path, allowed: frozenset[int]) -> Setting:
    """Nothing to write: agents keep each worker on these CPUs, as far as the job has them ([node] bind_cpus)."""
    name, wanted, why = (
        "cpus of workers",
        Message("tune.cpus_wanted"),
        Message("tune.cpus_why"),
    )
    try:
        beside = [near for near in beside_gpus(sys) if near]
    except FileNotFoundError:
        beside = []
    if not beside:
        return Setting(name=name, found="", wanted=wanted, state=State.ABSENT, why=why)
    sides = {near: beside.count(near) for near in beside}
    right = all(near & allowed for near in sides)
    return Setting(
        name=name,
        found=join(
            Message("tune.cpus_found", cpus=written(near & allowed) or Message("network.none"), count=count)
            for near, count in sides.items()
        ),
        wanted=wanted,
        state=State.OK if right else State.WRONG,
        why=why,
        fix="" if right else Message("tune.cpus_fix"),
    )


def _limit(value: int) -> str:
    return Message("tune.unlimited") if value == resource.RLIM_INFINITY else str(value)
