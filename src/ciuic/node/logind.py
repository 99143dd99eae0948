"""What systemd-logind does to a user's processes and shared memory at a logout."""

import contextlib
import os
import pwd
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from ciuic.system.mounts import mount_holding, read_mountinfo

_FOLDERS = ("etc", "run", "usr/local/lib", "usr/lib")  # in falling precedence
_LAST_SYSTEM_UID = 999  # RemoveIPC spares root and system users
_SHM = "/dev/shm"  # noqa: S108
_ASK_S = 2.0
_TRUE = frozenset({"1", "yes", "y", "true", "t", "on"})


@dataclass(frozen=True, kw_only=True)
class Logind:
    """`removes_ipc` and `kills_processes` are the effects on this user, after all exemptions."""

    user: str
    lingers: bool
    removes_ipc: bool
    kills_processes: bool


def read_logind(user: str = "", root: Path = Path("/")) -> Logind | None:
    """For `user`, by default ourselves. None without logind, or for a user that this machine does not know."""
    unit = root / "etc/systemd/system/systemd-logind.service"
    try:
        if not (root / "run/systemd/system").is_dir() or unit.resolve() == Path(os.devnull):  # masked
            return None
        account = pwd.getpwnam(user) if user else pwd.getpwuid(os.getuid())
        lingers = (root / "var/lib/systemd/linger" / account.pw_name).exists()
    except (KeyError, OSError):
        return None
    values = _parse(_running() or _configured(root))
    only, spared = values.get("KillOnlyUsers", "").split(), values.get("KillExcludeUsers", "root").split()
    kills = account.pw_name in only if only else values.get("KillUserProcesses", "no").lower() in _TRUE
    removes = values.get("RemoveIPC", "yes").lower() in _TRUE
    return Logind(
        user=account.pw_name,
        lingers=lingers,
        removes_ipc=removes and not lingers and account.pw_uid > _LAST_SYSTEM_UID,
        kills_processes=kills and account.pw_name not in spared,
    )


def shm_is_private(proc: Path = Path("/proc")) -> bool:
    """Whether this job has a /dev/shm of its own, which logind cannot reach, as with Slurm's job_container/tmpfs."""
    ours, hosts = (mount_holding(_SHM, read_mountinfo(proc / pid / "mountinfo")) for pid in ("self", "1"))
    return ours is not None and hosts is not None and ours.device != hosts.device


def _running() -> str:
    """The settings in force, which include the distribution's defaults; "" if logind does not answer."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(["loginctl", "show-session"], capture_output=True, timeout=_ASK_S, check=True)
        return done.stdout.decode(errors="replace")
    return ""


def _configured(root: Path) -> str:
    """logind.conf and its drop-in files, in the order in which logind reads them."""
    mains = [root / folder / "systemd/logind.conf" for folder in _FOLDERS]
    drop_ins = {path.name: path for main in mains[::-1] for path in main.parent.glob("logind.conf.d/*.conf")}
    texts = []
    for path in [*filter(os.path.exists, mains)][:1] + [drop_ins[name] for name in sorted(drop_ins)]:
        with contextlib.suppress(OSError):
            texts.append(path.read_text(encoding="utf-8", errors="replace"))
    return "\n".join(texts)


def _parse(text: str) -> dict[str, str]:
    """The last value counts; lists of users add up until an empty value resets them."""
    values: dict[str, str] = {}
    for name, value in re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=(.*)", text):
        earlier = values.get(name, "") if name.endswith("Users") and value.strip() else ""
        values[name] = f"{earlier} {value}".strip()
    return values
