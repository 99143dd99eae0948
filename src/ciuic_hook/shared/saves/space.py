"""How much this user can still write to a folder. `statvfs` shows project quotas, but not those of users and groups."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator

# In a save's source: the steps between saves (0: unknown), the step of the last one (None: the training's last), and
# how many are added before rotation begins (None: it never does).
PLAN = "plan"
_QUOTACTL_FD, _GET_QUOTA = 443, 0x800007 << 8  # Linux 5.14; the same on x86-64, ARM and POWER
_COMMANDS = (("lfs", "quota", "-u", "{0}"), ("lfs", "quota", "-g", "{1}"), ("quota", "-ugwf"))
_COMMAND_S = 10.0
# Below its two headings: the file system, KiB in use, the soft and the hard limit, and the grace time.
_REPORT = r"\((?:uid {}|gid {})\): *\n.*\n\s*\S+\s+(\d+)\*?\s+(\d+)\s+(\d+)\s+(none|expired)?"


def free_space(folder: str) -> int:
    """In bytes. A soft limit counts once its grace time is over. Blocks for as long as the file system does."""
    left = [shutil.disk_usage(folder).free]
    with contextlib.suppress(ImportError):  # a Python without ctypes
        left += (0 if expired else hard - used for used, hard, expired in _quotas(folder) if hard or expired)
    return max(0, min(left))


def _quotas(folder: str) -> Iterator[tuple[int, int, bool]]:
    """Of the user and the group of a new file: the bytes in use, the hard limit, and whether the grace time is over."""
    import ctypes

    status = os.stat(folder)
    owners = (os.geteuid(), status.st_gid if status.st_mode & stat.S_ISGID else os.getegid())
    call, found = ctypes.CDLL(None, use_errno=True).syscall, (ctypes.c_uint64 * 9)()
    for kind, owner in enumerate(owners):
        descriptor = os.open(folder, os.O_PATH)
        failed = call(*map(ctypes.c_long, (_QUOTACTL_FD, descriptor, _GET_QUOTA | kind, owner)), found)
        os.close(descriptor)
        if not failed:
            yield found[2], found[0] << 10, 0 < found[6] < time.time()
        elif not kind and ctypes.get_errno() != errno.ESRCH:  # that says that quotas are off
            yield from _reported(os.path.realpath(folder), owners)
            return


def _reported(folder: str, owners: tuple[int, int]) -> Iterator[tuple[int, int, bool]]:
    """For Lustre, NFS and older kernels."""
    while not os.path.ismount(folder):
        folder = os.path.dirname(folder)
    for command in _COMMANDS:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            plain = {**os.environ, "LC_ALL": "C"}
            words = [word.format(*owners) for word in command]
            done = subprocess.run([*words, folder], capture_output=True, timeout=_COMMAND_S, env=plain)  # noqa: PLW1510
            for used, _, hard, expired in re.findall(_REPORT.format(*owners), os.fsdecode(done.stdout)):
                yield int(used) << 10, int(hard) << 10, bool(expired)
