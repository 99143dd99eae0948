"""Health of this node's GPUs by NVML, in a process of its own: a driver that hangs must hang nobody else.

python -P -m ciuic.agent.diagnostics.devices      # one line of JSON: {"gpus": [...]}
"""

import sys
import time
from collections.abc import Callable, Collection
from typing import Any

from ciuic.agent.child import Child, report
from ciuic.messages import Message
from ciuic.system.installation import module_command

# Values of nvml.h that nvidia-ml-py before 12.570 has no names for.
_RECOVERY_ACTION, _LINK_RECOVERY_FAILED, _LINK_INACTIVE = 230, 214, 0
# What NVML calls the repair that it wants (field NVML_FI_DEV_GET_GPU_RECOVERY_ACTION).
_ACTIONS = {
    0: "none",
    1: "gpu reset",
    2: "node reboot",
    3: "drain p2p",
    4: "drain and reset",
    5: "recover imex domain",
    6: "bus reset",
    7: "system reboot",
}
# Reasons of a lower clock that point to a fault rather than to an idle or a capped GPU.
_SLOWDOWNS = {0x8: "hw-slowdown", 0x20: "sw-thermal", 0x40: "hw-thermal", 0x80: "hw-power-brake"}

_POLL_S = 0.005


class DevicesError(Exception):
    """Why there are no figures, in words."""


def ask(*, seconds: float) -> tuple[dict[str, Any], ...]:
    """Figures of each GPU.

    Raises:
        DevicesError: no driver, or no answer in so many seconds.
    """
    child = Child(module_command("ciuic.agent.diagnostics.devices"), errors=True)
    deadline = time.monotonic() + seconds
    try:
        while not (reports := child.reports()):
            if child.ended:
                raise DevicesError(f"NVML: {child.last_words}")
            if time.monotonic() > deadline:
                raise DevicesError(Message("agent.nvml_timeout", seconds=seconds))
            time.sleep(_POLL_S)
    finally:
        child.end()
    return tuple(reports[0]["gpus"])


def figures(nvml: Any) -> list[dict[str, Any]]:
    """Of every device, through this module (`pynvml`). A figure that a device does not have is left out."""
    nvml.nvmlInit()
    return [device(nvml, number) for number in range(nvml.nvmlDeviceGetCount())]


def device(nvml: Any, number: int, only: Collection[str] = ()) -> dict[str, Any]:
    """The figures of one device: all, or `only` these."""
    try:
        handle = nvml.nvmlDeviceGetHandleByIndex(number)
    except nvml.NVMLError as error:  # one that fell off the bus has none; the others are as good as before
        return {"index": number, "handle_problem": str(error)}
    reads: dict[str, Callable[[], Any]] = {
        "uuid": lambda: nvml.nvmlDeviceGetUUID(handle),
        "busy_percent": lambda: nvml.nvmlDeviceGetUtilizationRates(handle).gpu,
        "memory_used_mib": lambda: nvml.nvmlDeviceGetMemoryInfo(handle).used >> 20,
        "memory_total_mib": lambda: nvml.nvmlDeviceGetMemoryInfo(handle).total >> 20,
        "celsius": lambda: nvml.nvmlDeviceGetTemperature(handle, nvml.NVML_TEMPERATURE_GPU),
        "ecc_uncorrected": lambda: nvml.nvmlDeviceGetTotalEccErrors(
            handle, nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
        ),
        "remapped": lambda: dict(
            zip(
                ("corrected", "uncorrected", "pending", "failed"),
                map(int, nvml.nvmlDeviceGetRemappedRows(handle)),
                strict=True,
            )
        ),
        "slowdown": lambda: _slowdowns(nvml.nvmlDeviceGetCurrentClocksEventReasons(handle)),
        "processes": lambda: [
            {"pid": int(one.pid), "mib": (one.usedGpuMemory or 0) >> 20}
            for one in nvml.nvmlDeviceGetComputeRunningProcesses(handle)
        ],
        "recovery_action": lambda: _action(nvml, handle),
    }
    found: dict[str, Any] = {"index": number}
    for name, read in reads.items():
        if only and name not in only:
            continue
        try:
            found[name] = read()
        except nvml.NVMLError as error:
            if "not supported" not in str(error).lower():
                found[f"{name}_problem"] = str(error)
    return found


def nvlinks(nvml: Any, number: int) -> dict[str, list[int | None]]:
    """By link: whether it is up (or asleep), and how often it failed to recover. None where the driver does not tell.

    Replay, CRC and successful recovery counters are not read: they count errors that the link corrected.
    """
    try:
        handle = nvml.nvmlDeviceGetHandleByIndex(number)
        [count] = _fields(nvml, handle, nvml.NVML_FI_DEV_NVLINK_LINK_COUNT, 1)
        if not count:
            return {}
        states = _fields(nvml, handle, nvml.NVML_FI_DEV_NVLINK_GET_STATE, count)
        failures = _fields(nvml, handle, _LINK_RECOVERY_FAILED, count)
    except nvml.NVMLError:
        return {}
    up = [None if state is None else int(state != _LINK_INACTIVE) for state in states]
    return {"nvlink_up": up, "nvlink_failures": failures}


def _fields(nvml: Any, handle: Any, field: int, scopes: int) -> list[int | None]:
    """The low 32 bits of an integer field in each of its first scopes."""
    values = nvml.nvmlDeviceGetFieldValues(handle, [(field, scope) for scope in range(scopes)])
    return [int(one.value.uiVal) if one.nvmlReturn == nvml.NVML_SUCCESS else None for one in values]


def _slowdowns(mask: int) -> list[str]:
    return [word for bit, word in _SLOWDOWNS.items() if mask & bit]


def _action(nvml: Any, handle: Any) -> str:
    [field] = nvml.nvmlDeviceGetFieldValues(handle, [_RECOVERY_ACTION])
    if field.nvmlReturn != nvml.NVML_SUCCESS:
        raise nvml.NVMLError(field.nvmlReturn)
    number = int(field.value.uiVal)
    return _ACTIONS.get(number, f"action {number}")


def main() -> int:
    """Print the figures."""
    import pynvml  # noqa: PLC0415 - only this process needs it

    try:
        report(gpus=figures(pynvml))
    except pynvml.NVMLError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
