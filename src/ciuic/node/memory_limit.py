"""The memory limit that control groups put on this process, and so on its job."""

from collections.abc import Iterator
from pathlib import Path

from ciuic.node.tree import read


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit in bytes of this process's cgroup (v1 or v2) and its ancestors; None if there is none."""
    return min((limit for _, limit in _limits(root)), default=None)


def memory_headroom(root: Path = Path("/")) -> list[tuple[int, int]]:
    """(limit, bytes left) of each of these cgroups that has a limit. What the kernel can reclaim counts as left."""
    found = []
    for file, limit in _limits(root):
        v2 = file.name == "memory.max"
        used = read(file.with_name("memory.current" if v2 else "memory.usage_in_bytes"))
        stat = dict(line.split()[:2] for line in (read(file.with_name("memory.stat")) or "").splitlines())
        caches = ("active_file", "inactive_file", "slab_reclaimable")
        reclaimable = sum(int(stat.get(name if v2 else f"total_{name}", 0)) for name in caches)
        found.append((limit, limit - max(0, int(used or 0) - reclaimable)))
    return found


def _limits(root: Path) -> Iterator[tuple[Path, int]]:
    for folder, v2 in control_groups(root, "memory"):
        file = folder / ("memory.max" if v2 else "memory.limit_in_bytes")
        if (value := read(file) or "").isdecimal():
            yield file, int(value)


def control_groups(root: Path, controller: str) -> Iterator[tuple[Path, bool]]:
    """The folders of this process's cgroup and its ancestors, and whether each is of version 2."""
    for line in (read(root / "proc/self/cgroup") or "").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            for level in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / level, not controllers
