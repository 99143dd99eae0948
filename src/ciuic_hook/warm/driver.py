"""Keeps the GPU driver closed until the copy is parked: CUDA does not survive a fork, and NVML may start a thread.

A child process answers queries. Where a query would have started the driver, that start follows the parking.
Only private functions of torch are replaced, because torch.compile knows the public ones by their identity.
"""

from __future__ import annotations

import os
import sys

from ciuic_hook.shared.log import attempt

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ciuic_hook.warm.patches import Patches

_VARIABLES = (b"CUDA_", b"HIP_", b"ROCR_", b"PYTORCH_CUDA_", b"PYTORCH_ALLOC_", b"PYTORCH_NO_CUDA_")
_QUERIES = frozenset(
    {
        *("get_device_properties", "get_device_capability", "get_device_name"),
        *("is_bf16_supported", "is_tf32_supported", "current_device"),
    }
)
_STARTING_QUERIES = ("_cuda_getDeviceCount", "_cuda_getArchFlags", "_accelerator_deviceCount")
_USES = ("_cuda_init", "_cuda_setDevice", "_cuda_resetPeakMemoryStats", "_cuda_resetAccumulatedMemoryStats")


class Driver:
    """Defers the GPU driver's start. `use` tries to park before it opens the driver, which then stays open.

    `ask(query)`: a child's result in a tuple, which is empty if there is none.
    `park` parks at once, if it can. `importing`: whether a library is being imported.
    """

    def __init__(
        self,
        patches: Patches,
        ask: Callable[[Callable[[], Any]], tuple[Any, ...]],
        park: Callable[[], None],
        importing: Callable[[], bool],
    ) -> None:
        self._patches, self._ask, self._park, self._importing = patches, ask, park, importing
        self._closed = True
        self._answers: dict[object, tuple[Any, ...]] = {}
        self._deferred: list[Callable[[], object]] = []
        self._cuda_deferred = False

    def watch_torch(self, torch: Any) -> None:
        native, cuda = torch._C, torch.cuda  # noqa: SLF001
        self._patches.wrap(cuda, "_device_count_nvml", lambda count: (self._answer(count) or [count()])[0])
        self._patches.wrap(cuda, "_lazy_init", lambda start: self._start_cuda(torch, start))
        for name in _STARTING_QUERIES:
            self._patches.wrap(native, name, self._query_cuda)
        for name in _USES:
            self._patches.precede(native, name, self.use)

    def watch_nvml(self, pynvml: Any) -> None:
        """DeepSpeed starts NVML while it is imported."""

        def defer(start: Callable[[], object]) -> object:
            if not self._answer(start):
                return start()
            self._deferred.append(start)
            return None

        self._patches.wrap(pynvml, "nvmlInit", defer)
        self._patches.precede(
            pynvml, "_nvmlGetFunctionPointer", lambda *_: self.use() if self._deferred else None
        )

    def must_start_before(self, event: str, arguments: tuple[Any, ...]) -> bool:
        """Whether the audit event leads to a direct call of the driver, or changes what CUDA would have read by now."""
        if event == "ctypes.dlsym":
            return hasattr(arguments[0], "cuInit") or str(arguments[1]).startswith("nvmlInit")
        if event not in {"os.putenv", "os.unsetenv"} or not (name := arguments[0]).startswith(_VARIABLES):
            return False
        if os.environb.get(name) == (*arguments, None)[1]:
            return False
        self._answers.clear()
        return self._cuda_deferred

    def use(self, *_: object) -> None:
        """The program needs the real driver now, in whichever thread."""
        self._park()
        self.open()

    def open(self) -> None:
        self._closed = False
        while self._deferred:
            attempt("starting the GPU driver", self._deferred.pop(0))

    def _answer(self, query: Callable[[], Any], key: str = "") -> tuple[Any, ...]:
        def in_child() -> Any:
            self._closed, self._deferred = False, []
            return query()

        if not self._closed:
            return ()
        if (key or query) not in self._answers:
            self._answers[key or query] = self._ask(in_child)
        return self._answers[key or query]

    def _defer_cuda(self, start: Callable[[], object]) -> None:
        self._cuda_deferred = True
        self._deferred.append(start)

    def _query_cuda(self, query: Callable[[], Any]) -> Any:
        if answer := self._answer(query):
            self._defer_cuda(query)
            return answer[0]
        self.use()
        return query()

    def _start_cuda(self, torch: Any, start: Callable[[], object]) -> None:
        cuda = torch.cuda
        queried = self._closed and _is_query() and self._importing()
        if not (queried and (answer := self._answer(lambda: _describe(cuda), "devices"))):
            self.use()
            start()
        elif not isinstance(cuda.default_generators, _Generators):
            self._substitute(torch, *answer[0])
            # The copy may be parked while torch holds this lock. Then CUDA's next use starts it.
            self._defer_cuda(lambda: cuda._initialization_lock.locked() or start())  # noqa: SLF001

    def _substitute(self, torch: Any, current: int, devices: list[dict[str, Any]]) -> None:
        """For what torch has only once CUDA is started."""

        def started() -> Any:
            self.use()
            torch.cuda.init()
            return torch.cuda

        def properties(index: int) -> _Properties:
            return _Properties(devices[index], lambda: started().get_device_properties(index))

        self._patches.replace(torch.cuda, "_get_device_properties", properties)
        self._patches.replace(torch.cuda, "default_generators", _Generators(started))
        self._patches.wrap(torch._C, "_cuda_getDevice", lambda real: current if self._closed else real())  # noqa: SLF001


def _is_query() -> bool:
    """Whether the program has called one of `_QUERIES`. Other functions of torch.cuda call them to start CUDA."""
    frame, called = sys._getframe().f_back, []  # noqa: SLF001
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(("torch.cuda", "torch._utils")):
            called.append(frame.f_code.co_name)
        elif not module.startswith("ciuic_hook."):
            break
        frame = frame.f_back
    return bool(called) and {called[0], called[-1]} <= _QUERIES


def _describe(cuda: Any) -> tuple[int, list[dict[str, Any]]]:
    """The current device, and each device's properties. It creates no context."""
    import warnings

    warnings.simplefilter("ignore")  # the real start gives them
    counted, devices = cuda.device_count(), []
    for device in map(cuda.get_device_properties, range(counted)):
        values = {name: getattr(device, name) for name in dir(device) if not name.startswith("_")}
        plain = {name: value for name, value in values.items() if type(value) in {bool, int, float, str}}
        devices.append({**plain, "_text": repr(device)})
    return cuda.current_device(), devices


class _Properties:
    """A device's numbers and names. Any other attribute comes from the real driver."""

    def __init__(self, values: dict[str, Any], real: Callable[[], Any]) -> None:
        vars(self).update(values, _real=real)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return sys.modules["torch"]._C._CudaDeviceProperties  # noqa: SLF001

    def __getattr__(self, name: str) -> Any:
        getattr(self.__class__, name)  # an attribute that does not exist needs no driver
        return getattr(self._real(), name)

    def __repr__(self) -> str:
        return str(self._text)


class _Generators:
    def __init__(self, started: Callable[[], Any]) -> None:
        self._started = started

    def __getitem__(self, index: int) -> Any:
        return self._started().default_generators[index]

    def __len__(self) -> int:
        return len(self._started().default_generators)
