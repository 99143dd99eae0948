"""Parses /proc/PID/mountinfo."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

_OWN = Path("/proc/self/mountinfo")
_LINE = re.compile(r"^\d+ \d+ (\d+):(\d+) [^ \n]+ ([^ \n]+) (\S+).*? - (\S+) ?[^ \n]* ?(.*)", re.MULTILINE)
_LOCAL_DISKS = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay"})
_OCTAL = re.compile(r"\\([0-7]{3})")


@dataclass(frozen=True, kw_only=True)
class MountEntry:
    """One mounted file system. `device` is the `st_dev` of its files."""

    device: int = 0
    point: str = ""
    kind: str = ""
    options: tuple[str, ...] = ()


def read_mountinfo(path: Path = _OWN) -> str:
    """Empty if it cannot be read."""
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""


@lru_cache(maxsize=1)  # the text is read for each directory, and rarely changes
def parse_mounts(mountinfo: str) -> Sequence[MountEntry]:
    return [
        MountEntry(
            device=os.makedev(int(major), int(minor)),
            point=_OCTAL.sub(lambda found: chr(int(found[1], 8)), point),
            kind=kind,
            options=tuple(filter(None, f"{options},{more}".split(","))),
        )
        for major, minor, point, options, kind, more in _LINE.findall(mountinfo)
    ]


def mount_holding(path: str | Path, mountinfo: str) -> MountEntry | None:
    """The innermost mount above the path. Of two at one point, the later hides the earlier."""
    real = os.path.realpath(path) + "/"
    above = [item for item in parse_mounts(mountinfo) if real.startswith(item.point.rstrip("/") + "/")]
    return max(reversed(above), key=lambda item: len(item.point), default=None)


def mount_of(path: Path) -> MountEntry:
    """Empty if it cannot be told."""
    return mount_holding(path, read_mountinfo()) or MountEntry()


def on_local_disk(path: Path) -> bool:
    """Whether only this machine reaches the path, unless it exports it."""
    return mount_of(path).kind in _LOCAL_DISKS
