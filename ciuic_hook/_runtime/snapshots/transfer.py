"""Copies a state's tensors into host memory: from a GPU on a stream of its own, beside the next step's passes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ciuic_hook._runtime.background import Background
from ciuic_hook._runtime.snapshots.arena import Device, Tensor

Copy = tuple[Tensor, Tensor]  # target, source
_PIECE = 1 << 28  # bytes between two signs of progress


class Transfer:
    """One set of copies at a time. Until `wait` returns, the sources must not change."""

    def __init__(self, device: Device, moved: Callable[[], None]) -> None:
        self._device = device
        self._moved = moved
        self._stream: Any = None
        self._job: Background[None] | None = None

    def start(
        self,
        copies: list[Copy],
        early: Iterable[Tensor],
        then: Callable[[], None],
    ) -> None:
        """Copy each source to its target, and call `then` when all have arrived: in another thread with a GPU.

        Sources among `early` are copied before the next pass, and not kept.
        """
        import torch

        if self._device.type != "cuda":
            self._copy(copies)
            then()
            return
        urgent = {tensor.data_ptr() for tensor in early}
        first: list[Copy] = []
        beside: list[Copy] = []
        for target, source in copies:
            (beside if source.is_cuda and source.data_ptr() not in urgent else first).append((target, source))
        self._copy(first)
        self._stream = self._stream or torch.cuda.Stream(self._device)
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._stream):
            self._copy(beside)
        arrived = torch.cuda.Event(blocking=True)
        arrived.record(self._stream)

        def finish() -> None:
            torch.cuda.set_device(self._device)  # else the thread would open a context on GPU 0
            arrived.synchronize()
            beside.clear()  # only now may the allocator reuse the memory of temporary sources
            then()

        self._job = Background(finish, "snapshot")

    def wait(self) -> None:
        """Until the copies and `then` are through; raises what they raised."""
        job, self._job = self._job, None
        if job is not None:
            job.wait()
            job.result()

    def _copy(self, copies: list[Copy]) -> None:
        unmarked = 0
        for target, source in copies:
            target.copy_(source, non_blocking=True)
            unmarked += target.nbytes
            if unmarked >= _PIECE:
                unmarked = 0
                self._moved()
