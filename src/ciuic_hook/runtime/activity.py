"""Liveness of any torch program: optimizer steps, batches and forward calls move the progress counter.

A permanent forward hook would slow down every module call and enter compiled graphs. So one is set only when
the counter stands still or a step is timed, and it removes itself at the first call. Once anything is compiled it is never set.
"""

from __future__ import annotations

import linecache
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.runtime import exits, uncaught
from ciuic_hook.runtime.patching import is_compiling, wrap
from ciuic_hook.runtime.rank_state import Rank
from ciuic_hook.shared.log import attempt, guarded
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.record import Source

_FEATURE = "activity reporting"
_INTERVAL_S = 1.0
_COMMUNICATION = (
    "/distributed_c10d.py",
    "/_functional_collectives.py",
    "/nn/parallel/distributed.py",
    "/point_to_point.py",
)
STEPPED = threading.Event()  # set by this process's first optimizer step
counted: dict[str, Any] = {}  # fields for the rank's record, which the training thread has no time to write
on_forward: Callable[..., object] | None = None  # hears the model and the arguments of each call that is seen


def _tick() -> None:
    rank = this_process.current()
    if rank is not None and not rank.reports_itself():
        rank.page.tick()
        if rank.record.source is Source.PROCESS:
            rank.update(source=Source.ACTIVITY)


def tick() -> None:
    guarded(_FEATURE, _tick)


def optimizer_created() -> None:
    # A spawned data loader worker runs the top level of the script again.
    if not this_process.is_child() and this_process.register():
        attempt(_FEATURE, start)


def optimizer_stepped() -> None:
    guarded(_FEATURE, _stepped)


def _stepped() -> None:
    if not STEPPED.is_set():
        STEPPED.set()
    _probe.stepping = threading.get_ident()
    rank = this_process.current()
    if (rank is None or not rank.record.stepped) and this_process.register(confirmed=True, stepped=True):
        start()
    _tick()


class _ForwardProbe:
    """The forward hook that fires once."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._handle: Any = None
        self._allowed = True
        self.thread: threading.Thread | None = None
        self.stepping = 0  # the thread of the last optimizer step

    def arm(self) -> None:
        with self._lock:
            compiled = getattr(sys.modules.get("torch._dynamo.convert_frame"), "FRAME_COUNTER", 0)
            if self._allowed and not compiled and self._handle is None:
                modules = sys.modules["torch.nn.modules.module"]
                self._handle = modules.register_module_forward_pre_hook(_before_forward)

    def disarm(self) -> None:
        with self._lock:
            if self._handle is not None:
                self._handle.remove()
                self._handle = None

    def forbid(self, *_: object) -> None:
        self._allowed = False
        self.disarm()

    def after_fork(self) -> None:
        self._lock, self.thread = threading.RLock(), None
        self.disarm()


_probe = _ForwardProbe()
os.register_at_fork(after_in_child=_probe.after_fork)
await_forward = _probe.arm


def _before_forward(model: Any, inputs: Any) -> None:
    if not is_compiling():
        _probe.disarm()
        tick()
        if on_forward is not None:
            on_forward(model, inputs)


def watch_compiler(dynamo: Any) -> None:
    def call_compiled(original: Callable[..., Any], model: Any, /, *args: Any, **kwargs: Any) -> Any:
        _probe.forbid()
        _before_forward(model, args)
        return original(model, *args, **kwargs)

    if not hasattr(dynamo, "on_compile_start"):  # before torch 2.3
        _probe.forbid()
        return
    dynamo.on_compile_start(_probe.forbid)
    wrap(dynamo.OptimizedModule, "__call__", call_compiled)


def start() -> None:
    """Begin to watch for forward calls in this rank."""
    if _probe.thread is None:
        _probe.thread = threading.Thread(target=attempt, args=(_FEATURE, _watch), name="ciuic", daemon=True)
        _probe.thread.start()


def _watch() -> None:
    rank = this_process.current()
    assert rank is not None
    counter = rank.page.counter
    while True:
        time.sleep(_INTERVAL_S)
        rank.check_stack_signal()
        still = rank.page.counter == counter
        if still and not rank.reports_itself():
            _probe.arm()
        rank.update(waits=_check_main_thread(rank) if still else "", **counted)
        counter = rank.page.counter


def _check_main_thread(rank: Rank) -> str:
    """What it waits in, if that involves other ranks. Also acts on a program that has ended and does not exit."""
    frames = sys._current_frames()  # noqa: SLF001
    frame = frames.get(threading.main_thread().ident or 0)
    if frame is None:
        return ""
    trains = frames.get(_probe.stepping, frame) if rank.record.managed else frame  # Ray runs it in a thread
    inner, line = trains.f_code, trains.f_lineno or 0
    while frame.f_back is not None:
        frame = frame.f_back
    if frame.f_code.co_name == "_shutdown":  # Python waits for the other threads
        if (error := uncaught.exception()) is not None:
            exits.report_exception(rank, error)
            uncaught.end_process()
        elif not rank.reports_itself() and rank.page.read().phase is not Phase.EXIT:
            rank.page.enter(Phase.EXIT)
    if inner.co_filename.endswith(_COMMUNICATION) and "group" not in inner.co_name:
        return "collective"
    if ".wait(" in linecache.getline(inner.co_filename, line) and "subprocess" not in inner.co_filename:
        return "collective"  # the wait of a call's handle has no frame of its own
    return "backward" if inner.co_name == "_engine_run_backward" else ""
