"""Reports the Xid events and health figures of the job's GPUs, in a process of its own: NVML can hang or crash.

    python -P -m ciuic.agent.diagnostics.gpu_monitor AGENT_PID DEVICES [ARGUMENTS_OF_THE_EXPORTER]

DEVICES has the form of CUDA_VISIBLE_DEVICES. Each byte on stdin asks for a sample at once. Each line on stdout
is a JSON object:

    {"gpus": [...], "requests": N}      a sample, begun after the Nth request
    {"gpu": I, "xid": N}                an event
    {"gpu": I, "no_events": ERROR}      this GPU is only sampled
    {"absent": ERROR}                   there is no driver; no GPU is watched
    {"failed": ERROR}                   the driver refuses for now; it is asked again
    {"note": TEXT}                      from the metrics exporter, for the node's log
"""

import os
import select
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any

from ciuic.agent.child import report
from ciuic.agent.diagnostics import devices
from ciuic.agent.workers.fork_server import die_with_parent
from ciuic.node.gpu_health import visible

_PERIOD_S = 1.0
_FIGURES = ("uuid", "ecc_uncorrected", "remapped", "recovery_action")


def _subscribe(nvml: Any, indexes: Sequence[int]) -> None:
    """Relay events from a thread of their own, so that a query that hangs does not hold them up."""
    events, handles = None, {}
    for index in indexes:
        try:
            events = events or nvml.nvmlEventSetCreate()
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            nvml.nvmlDeviceRegisterEvents(handle, nvml.nvmlEventTypeXidCriticalError, events)
            handles[_address(handle)] = index
        except nvml.NVMLError as error:
            report(gpu=index, no_events=str(error))
    if handles:
        threading.Thread(target=_relay, args=(nvml, events, handles), daemon=True).start()


def _address(handle: Any) -> bytes:
    """Identifies a handle without a query, which a lost GPU would not answer."""
    return bytes(handle)


def _relay(nvml: Any, events: Any, handles: dict[bytes, int]) -> None:
    while True:
        try:
            event = nvml.nvmlEventSetWait_v2(events, round(_PERIOD_S * 1000))
        except nvml.NVMLError as error:
            if error.value != nvml.NVML_ERROR_TIMEOUT:  # such as a lost GPU, which the samples name
                time.sleep(_PERIOD_S)
            continue
        index = handles.get(_address(event.device))
        if index is not None and event.eventType == nvml.nvmlEventTypeXidCriticalError:
            report(gpu=index, xid=event.eventData)


def _sample(nvml: Any, index: int) -> dict[str, Any]:
    return devices.device(nvml, index, _FIGURES) | devices.nvlinks(nvml, index)


def _begin(nvml: Any, names: str) -> list[int]:
    """Subscribe to the events of these GPUs, and return their indexes."""
    nvml.nvmlInit()
    listed = [devices.device(nvml, index, ("uuid",)) for index in range(nvml.nvmlDeviceGetCount())]
    indexes = [gpu["index"] for gpu in visible(listed, names)]
    _subscribe(nvml, indexes)
    return indexes


def _export(arguments: Sequence[str], names: str) -> None:
    from ciuic.agent.diagnostics.exporter import export  # noqa: PLC0415 - the first check must not wait for it

    export(arguments, gpus=bool(names))


def main(arguments: Sequence[str]) -> int:
    """Report until the agent ends."""
    agent, names, exporter = int(arguments[0]), arguments[1], arguments[2:]
    die_with_parent(agent)
    import pynvml  # noqa: PLC0415 - only this process needs it

    if exporter:
        threading.Thread(target=_export, args=(exporter, names), daemon=True).start()
    served, wait_s, indexes = 0, 0.0, None
    while True:
        if select.select([sys.stdin], [], [], wait_s)[0]:
            if not (asked := os.read(sys.stdin.fileno(), 4096)):
                return 0
            served += len(asked)
        wait_s = _PERIOD_S
        if not names:  # only the exporter has work
            continue
        try:
            indexes = _begin(pynvml, names) if indexes is None else indexes
        except (pynvml.NVMLError_LibraryNotFound, pynvml.NVMLError_DriverNotLoaded) as error:
            report(absent=str(error))
            names = ""
        except pynvml.NVMLError as error:
            report(failed=str(error))
        else:
            report(gpus=[_sample(pynvml, index) for index in indexes], requests=served)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
