"""The agent's side of the GPU health monitor: starts it, collects faults, and never blocks on it."""

import math
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from ciuic.agent.child import Child
from ciuic.agent.containment import contained
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.gpu_recovery import DRAIN_AND_RESET, DRAIN_P2P
from ciuic.messages import Message
from ciuic.node.gpu_health import HARDWARE_XIDS, GpuHistory
from ciuic.system.installation import module_command

CHECK_S = 3.0  # the longest wait for a check; the supervisor waits 5 s for an exit record
_FIRST_CHECK_S = 15.0  # NVML takes seconds to start without persistence mode
_REPORTED_S = 0.5  # by then a new fault is in the heartbeat
_RESTART_S = (1.0, 60.0)  # the delay after the monitor's first crash doubles up to the second value
_CONTAINED_XID, _CONTAINED_S = 94, 10.0  # ECC errors that are counted this soon after it belong to it
_PART = "GPU monitor"
_KEPT_FAULTS = 4  # the heartbeat has a fixed size


class GpuMonitor:
    """Watches the GPUs in `devices` (CUDA_VISIBLE_DEVICES); with none, it delays nothing.

    A fault is kept until the agent exits. `exporter`: the arguments with which the process also exports metrics.
    """

    def __init__(
        self,
        devices: str,
        tell: Callable[[str], None],
        *,
        pending_remap_fails: bool,
        exporter: Sequence[object] = (),
    ) -> None:
        self._exporter = exporter
        self._devices, self._tell = devices, tell
        self._history = GpuHistory(pending_remap_fails=pending_remap_fails)
        self._faults: dict[tuple[int, FaultKind], tuple[GpuFault, float]] = {}
        self._told: set[str] = set()
        self._child: Child | None = None
        self._requests = 0  # sent to this child
        self._deadline: float | None = None  # of the check that is under way
        self._limit_s = _FIRST_CHECK_S  # 0 while the monitor does not answer: it delays only one check
        self._start_at, self._delay_s = 0.0, _RESTART_S[0]
        self._idle = False  # the check is for GPUs without workers
        self._draining: dict[int, GpuFault] = {}
        self._contained: dict[int, float] = {}  # when each GPU last contained a memory error
        self._new_ecc: list[GpuFault] = []  # they wait one sample for the event that says "contained"
        self.health: dict[str, list[int]] = {}

    def faults(self, now: float) -> tuple[GpuFault, ...]:
        """The first faults, oldest first."""
        return tuple(replace(fault, age_s=round(now - at, 2)) for fault, at in self._faults.values())

    @property
    def checking(self) -> bool:
        """Whether the result of `check` is still due."""
        return self._deadline is not None

    def settled(self, now: float) -> bool:
        """Whether no check is under way and the heartbeat has had time to report its result."""
        return not self.checking and all(now - at > _REPORTED_S for _, at in self._faults.values())

    @contained(_PART)
    def check(self, now: float, *, idle: bool = False) -> None:
        """Ask for a check of GPUs on which training has stopped. `idle`: all workers are gone."""
        self._idle = idle
        if not self._devices or self._faults:
            return
        if self._deadline is None:
            self._deadline = now + self._limit_s
        if self._child is None:
            self._start(now)
        else:
            self._request(self._child)

    def poll(self, now: float) -> None:
        """Read what the monitor reports and keep it running."""
        with contained(_PART):  # the deadline below holds in any case
            if self._child is not None:
                self._read(self._child, now)
            elif (self._devices or self._exporter) and now >= self._start_at:
                self._start(now)
        if self._deadline is not None and (now > self._deadline or self._child is None):
            self._deadline, self._limit_s = None, 0.0
            self._draining.clear()  # or every generation would be restarted
            self._tell(Message("gpu_health.check_skipped"))
        if self.health or self._draining or self._contained:
            self.health = {"drain": sorted(self._draining), "contained": sorted(self._contained)}

    @contained(_PART)
    def end(self) -> None:
        """Stop the monitor's process."""
        child, self._child = self._child, None
        if child is not None:
            child.end()

    def _start(self, now: float) -> None:
        arguments = (os.getpid(), self._devices, *self._exporter)
        try:
            self._child = Child(
                module_command("ciuic.agent.diagnostics.gpu_monitor", *arguments), errors=True
            )
        except Exception as error:  # whatever it is, the next start waits
            self._retry(str(error), now)
            return
        self._requests = 0
        if self.checking:
            self._request(self._child)

    def _request(self, child: Child) -> None:
        self._requests += 1
        child.send()  # if it has crashed or hangs, the deadline ends the check

    def _read(self, child: Child, now: float) -> None:
        for report in child.reports():
            with contained(_PART):
                self._handle(report, now)
        if child.ended:
            self.end()
            self._retry(child.last_words, now)

    def _retry(self, reason: str, now: float) -> None:
        code = "gpu_health.monitor_exited" if self._devices else "agent.exporter_exited"
        self._tell_once(Message(code, reason=reason))
        self._start_at = now + self._delay_s
        self._delay_s = min(2 * self._delay_s, _RESTART_S[1])

    def _handle(self, report: Any, now: float) -> None:
        match report:
            case {"gpus": gpus, "requests": served}:
                self._answered(gpus, now, checked=self.checking and served == self._requests)
            case {"gpu": gpu, "xid": xid} if xid == _CONTAINED_XID:
                self._note_contained(gpu, now)
            case {"gpu": gpu, "xid": xid} if xid in HARDWARE_XIDS:
                self._add([GpuFault(gpu=gpu, kind=FaultKind.XID, detail=str(xid))], now)
            case {"gpu": gpu, "xid": xid}:
                self._tell_once(Message("gpu_health.xid_ignored", gpu=gpu, xid=xid))
            case {"gpu": gpu, "no_events": reason}:
                self._tell_once(Message("gpu_health.no_events", gpu=gpu, reason=reason))
            case {"absent": reason}:
                self._devices, self._deadline = "", None
                self._tell(Message("gpu_health.not_monitored", reason=reason))
            case {"failed": reason}:
                self._deadline = -math.inf if self.checking else None
                self._tell_once(Message("gpu_health.not_monitored", reason=reason))
            case {"note": note}:
                self._tell(note)

    def _answered(self, gpus: list[dict[str, Any]], now: float, *, checked: bool) -> None:
        self._limit_s = CHECK_S
        self._sample(gpus, now, stopped=checked)
        if checked and self._idle and self._draining:
            if now < (self._deadline or 0.0) - CHECK_S / 2:
                return  # the driver may need a moment
            self._add(self._draining.values(), now)
        if checked:
            self._deadline = None

    def _sample(self, gpus: list[dict[str, Any]], now: float, *, stopped: bool) -> None:
        ecc, self._new_ecc = self._new_ecc, []
        for fault in self._history.faults(gpus, now, stopped=stopped):
            if fault.detail == DRAIN_P2P:
                self._draining[fault.gpu] = fault
                self._tell_once(fault.message)
            elif fault.detail == DRAIN_AND_RESET:
                self._note_contained(fault.gpu, now)
            elif fault.kind is FaultKind.ECC:
                (ecc if stopped else self._new_ecc).append(fault)
            elif fault.kind is not FaultKind.REMAP_PENDING or fault.gpu not in self._contained:
                self._add([fault], now)
        excused = {gpu for gpu, at in self._contained.items() if now - at < _CONTAINED_S}
        self._add([fault for fault in ecc if fault.gpu not in excused], now)
        for gpu in gpus:
            if gpu.get("recovery_action") != DRAIN_P2P:
                self._draining.pop(gpu["index"], None)

    def _note_contained(self, gpu: int, now: float) -> None:
        self._contained[gpu] = now
        self._tell_once(Message("gpu_health.contained", gpu=gpu))

    def _add(self, faults: Iterable[GpuFault], now: float) -> None:
        for fault in faults:
            if (fault.gpu, fault.kind) not in self._faults and len(self._faults) < _KEPT_FAULTS:
                self._faults[fault.gpu, fault.kind] = (fault, now)
                self._tell(fault.message)

    def _tell_once(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            self._tell(text)
