"""Checks of this machine: clock, py-spy, drivers and the settings of `ciuic tune`."""

import ctypes
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ciuic.agent.diagnostics.stacks import StacksError, by_py_spy
from ciuic.messages import Message, code_of, join
from ciuic.node.settings import Setting, read_settings
from ciuic.node.settings import State as SettingState
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped, warning

# Kernel modules that what is installed must fit, and where each tells its version.
_DRIVERS = {"nvidia": Path("/proc/driver/nvidia/version"), "mlx5_core": Path("/sys/module/mlx5_core/version")}
_YAMA = Path("/proc/sys/kernel/yama/ptrace_scope")
_PR_SET_PTRACER = 0x59616D61
_ANYBODY = 2**64 - 1
_UNSYNCHRONISED = 5  # TIME_ERROR of adjtimex(2)
_STACKS_S = 8.0


@dataclass(frozen=True, kw_only=True)
class MachineSeen:
    """`clock`: what adjtimex(2) returned, -1 when it may not be asked. `stacks`: why there were none, "" for some."""

    clock: int
    yama: str
    stacks: str
    settings: tuple[Setting, ...] = ()
    drivers: str = ""


def measure_machine() -> MachineSeen:
    """Reads, and lets py-spy look at this very process, as the agent does with a worker."""
    libc = ctypes.CDLL(None, use_errno=True)
    clock = libc.adjtimex(ctypes.create_string_buffer(512))
    libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(_ANYBODY), 0, 0, 0)
    try:
        by_py_spy(os.getpid(), "R", seconds=_STACKS_S)
        stacks = ""
    except StacksError as error:
        stacks = str(error)
    yama = _YAMA.read_text(encoding="ascii").strip() if _YAMA.exists() else ""
    return MachineSeen(
        clock=clock, yama=yama, stacks=stacks, settings=tuple(read_settings()), drivers=drivers(_DRIVERS)
    )


def drivers(places: Mapping[str, Path]) -> str:
    """Name and version of each that is loaded; Linux's own mlx5_core has no version of its own."""
    found = []
    for name, place in places.items():
        if place.is_file() and (version := re.search(r"\d+\.\d[\d.\-]*", place.read_text(encoding="utf-8"))):
            found.append(f"{name} {version[0]}")
    return ", ".join(found)


def judge_machine(seen: MachineSeen) -> list[Finding]:
    """What was measured, in findings."""
    found = [_clock(seen.clock), _stacks(seen), *map(_setting, seen.settings)]
    none = skipped("machine.drivers", Message("doctor.no_drivers"))
    return [*found, ok("machine.drivers", seen.drivers) if seen.drivers else none]


def _clock(code: int) -> Finding:
    if code < 0:
        return skipped("machine.clock", Message("doctor.clock_unknown"))
    if code != _UNSYNCHRONISED:
        return ok("machine.clock", Message("doctor.clock_ok"))
    return warning("machine.clock", Message("doctor.clock_unsynchronised"), "doctor.clock")


def _stacks(seen: MachineSeen) -> Finding:
    scope = Message("doctor.ptrace_scope", scope=seen.yama) if seen.yama else ""
    if not seen.stacks:
        return ok("machine.py-spy", join([Message("doctor.py_spy_ok"), scope], "comma"))
    restricted = seen.yama in {"2", "3"}
    missing = code_of(seen.stacks) == "agent.no_pyspy"
    return Finding(
        id="machine.py-spy",
        state=State.WARN,
        what=join([seen.stacks, scope], "comma"),
        why=Message("doctor.py_spy_why"),
        fix="pip install py-spy"
        if missing
        else Message("tune.as_root", command="sysctl kernel.yama.ptrace_scope=1")
        if restricted
        else Message("doctor.ptrace_fix"),
    )


def _setting(item: Setting) -> Finding:
    name = "machine." + item.name.replace("transparent_hugepage/", "thp-").replace(" ", "-").replace("_", "-")
    match item.state:
        case SettingState.OK:
            return ok(name, item.found)
        case SettingState.WRONG:
            return Finding(
                id=name,
                state=State.WARN,
                what=Message("doctor.setting_wrong", found=item.found, wanted=item.wanted),
                why=item.why,
                fix=item.fix,
            )
        case SettingState.ABSENT:
            return skipped(name, Message("tune.state_absent"))
        case SettingState.UNKNOWN:
            return skipped(name, Message("doctor.setting_unreadable", error=item.found))
