"""Copies a state's tensors into host memory beside the next step's passes: on a GPU's side stream, or on a free core.

Such a copy counts only if it has the checksums that its sources had at the step's end.
"""

from __future__ import annotations

import ctypes
import math
import sys
import threading
import time
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import accumulate
from typing import Any

from ciuic_hook.shared.background import Background
from ciuic_hook.shared.snapshots.arena import PIECE, Device, Tensor, pieces
from ciuic_hook.shared.snapshots.names import LARGE

Copy = tuple[Tensor, Tensor]  # target, source
_Paced = Callable[[Iterable[Any]], Iterator[Any]]
_SMALL = 1 << 16  # in host memory, the checksum of fewer bytes takes as long as their copy
_BLOCK = 509  # words for each sum: too few for a change of all their exponents to wrap around


class Transfer:
    """Copies tensors, one set at a time. The sources must not change until `wait` or `wait_for_sources` returns.

    `blocking`: one has changed all the same, so all later copies precede the next pass.
    `gpu_s`, `cpu_s`: for how long the last set has occupied a GPU's own stream, and another core.
    """

    def __init__(self, moved: Callable[[], None], check_kept: Callable[[], object] = bool) -> None:
        """`moved` reports progress. `check_kept` raises if the targets' memory has been freed."""
        self.blocking = False
        self._shares = False  # a second thread does half of a blocking copy
        self.gpu_s = self.cpu_s = 0.0
        self._moved, self._check_kept = moved, check_kept
        self._streams: dict[Device, Any] = {}
        self._job: Background[None] | None = None
        self._read = threading.Event()

    def start(
        self,
        copies: list[Copy],
        early: Iterable[Tensor],
        then: Callable[[], None],
        *,
        free_core: bool = False,
        at_once: bool = False,
        sound: Callable[[], bool] = lambda: True,
    ) -> None:
        """Copy each source to its target, and call `then` if all have arrived intact: perhaps in another thread.

        Sources among `early` are copied before the next pass, and not kept.
        `sound` may read the sources to refuse them.
        `at_once`: host memory is copied now even with a `free_core`.
        """
        self._shares = free_core and sys.modules["torch"].get_num_threads() == 1
        urgent = {tensor.data_ptr() for tensor in early}
        groups: dict[Device, tuple[list[Copy], list[Copy]]] = {}
        for target, source in copies:
            possible = source.is_cuda or (
                free_core and not at_once and source.nbytes >= _SMALL and source.device.type == "cpu"
            )
            late = possible and not self.blocking and source.data_ptr() not in urgent and _is_plain(source)
            groups.setdefault(source.device, ([], []))[late].extend(pieces(target, source))
        parts = [self._begin(device, *group) for device, group in groups.items()]
        self.gpu_s = self.cpu_s = 0.0
        if any(part.copies or part.events for part in parts):
            self._read.clear()
            self._job = Background(partial(self._finish, parts, sound, then), "snapshot")
        elif sound():
            then()

    def is_done(self, wait_s: float = 0.0) -> bool:
        return (job := self._job) is None or job.wait(wait_s)

    def wait_for_sources(self) -> None:
        if self._job is not None:
            self._read.wait()

    def wait(self) -> None:
        """Until the copies and `then` are through; raises what they raised."""
        job, self._job = self._job, None
        if job is not None:
            job.result()

    def _begin(self, device: Device, first: list[Copy], late: list[Copy]) -> _Part:
        if device.type != "cuda":
            shares = self._shares and device.type == "cpu"
            _on_two_cores(self._copy, first, (target.nbytes for target, _ in first) if shares else ())
            return _Part(device, late)
        cuda = sys.modules["torch"].cuda
        with cuda.device(device):
            events = began, ended, arrived = [cuda.Event(enable_timing=True, blocking=True) for _ in range(3)]
            own, side = cuda.current_stream(device), self._streams.get(device) or cuda.Stream(device)
            began.record(own)
            self._copy(first)
            part = _Part(device, late)
            ended.record(own)
            side.wait_stream(own)
            for _, source in late:  # with expandable segments, freed memory is unmapped without a wait for it
                source.record_stream(side)
            with cuda.stream(side):
                self._copy(part.copies)
            arrived.record(side)
        self._streams[device], part.events = side, events
        return part

    def _finish(self, parts: list[_Part], sound: Callable[[], bool], then: Callable[[], None]) -> None:
        try:
            self.gpu_s = max(
                part.complete(self._paced) for part in sorted(parts, key=lambda it: bool(it.events))
            )
            accepted = sound()
        finally:
            self._read.set()
        intact = all(part.is_intact(self._paced) for part in parts)
        self._check_kept()  # or the difference is not the program's doing
        self.blocking, self.cpu_s = self.blocking or not intact, time.thread_time()
        if accepted and intact:
            then()

    def _copy(self, copies: list[Copy]) -> None:
        for target, source in self._paced(copies):
            target.copy_(source, non_blocking=True)

    def _paced(self, items: Iterable[Any]) -> Iterator[Any]:
        """Tuples that begin with a target, for as long as its memory is kept."""
        used = 0
        self._check_kept()
        for item in items:
            if (used := used + item[0].nbytes) > PIECE:
                used = item[0].nbytes
                self._check_kept()
                self._moved()
            yield item


class _Part:
    """The copies from one device that run beside the training."""

    def __init__(self, device: Device, copies: list[Copy]) -> None:
        self.copies, self._device = copies, device
        self.events: list[Any] = []
        self._marks = [_mark(source) for _, source in self.copies]
        widths = [_word_size(*copy) for copy in self.copies]
        self._targets = [(target, width) for (target, _), width in zip(self.copies, widths)]
        self._written = False
        sources = [(source, width) for (_, source), width in zip(self.copies, widths)]
        if copies and device.type == "cuda":
            sums = _checksums(sources)
            self._sums = sys.modules["torch"].empty(
                len(sums), dtype=sums.dtype, device="cpu", pin_memory=True
            )
            self._sums.copy_(sums, non_blocking=True)
        elif copies:
            sizes = (source.nbytes for source, _ in sources)
            self._sums = sys.modules["torch"].cat(_on_two_cores(_checksums, sources, sizes))

    def complete(self, paced: _Paced) -> float:
        """Returns the seconds of a GPU's own stream."""
        if self.events:
            sys.modules["torch"].cuda.set_device(
                self._device
            )  # else the thread would open a context on GPU 0
            self.events[2].synchronize()
        for (target, source), mark in zip(paced(self.copies), self._marks):
            if not self.events and _mark(source) == mark:
                ctypes.memmove(
                    target.data_ptr(), source.data_ptr(), source.nbytes
                )  # torch would use all cores
            self._written |= _mark(source) != mark
        self.copies = []  # only now may the allocator reuse the memory of temporary sources
        return self.events[0].elapsed_time(self.events[1]) / 1e3 if self.events else 0.0

    def is_intact(self, paced: _Paced) -> bool:
        return not self._written and (not self._targets or _checksums(paced(self._targets)).equal(self._sums))


def _is_plain(tensor: Tensor) -> bool:
    """Whether its memory holds just its values, and its changes are counted."""
    return tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg() or tensor.is_inference())


def _mark(tensor: Tensor) -> tuple[int, int]:
    """Shows a reallocation, and any write that does not go through an alias such as `.data`."""
    return tensor.data_ptr(), tensor._version  # noqa: SLF001


def _word_size(*tensors: Tensor) -> int:
    """The widest integer that all can be viewed as. In a sum of narrow ones, two changed signs would cancel out."""
    places = ((item.nbytes, item.data_ptr(), item.storage_offset() * item.element_size()) for item in tensors)
    return math.gcd(8, *(number for place in places for number in place))


def _checksums(tensors: Iterable[tuple[Tensor, int]]) -> Tensor:
    """For each tensor and word size: sums of blocks of its bits as integers, which are the same on any device."""
    torch = sys.modules["torch"]
    kinds = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
    sums: list[Tensor] = []
    for tensor, size in tensors:
        words = tensor.as_strided((tensor.numel(),), (1,)).view(kinds[size])
        blocks = words.as_strided((words.numel() // _BLOCK, _BLOCK), (_BLOCK, 1))
        sums += (
            blocks.sum(1, dtype=words.dtype),
            words[blocks.numel() :],
        )  # a wider sum would convert all first
    return torch.cat(sums)


def _on_two_cores(work: Callable[[list[Any]], Any], items: list[Any], sizes: Iterable[int]) -> list[Any]:
    """The results of `work` for each half of the items, or for all of them if they are small."""
    ends = list(accumulate(sizes))
    if not ends or ends[-1] < LARGE or not (middle := bisect(ends, ends[-1] // 2)):
        return [work(items)]
    rest = Background(lambda: work(items[middle:]), "snapshot")
    try:
        first = work(items[:middle])
    finally:
        rest.wait()
    return [first, rest.result()]
