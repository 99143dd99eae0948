"""Which batch a rank reads or trains on, and the steps that it skips.

The record is rewritten in shared memory before each read and each pass, so it is there after any kind of failure.
`ciuic.formats.protocol.batch` describes its fields.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from operator import index
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.shared.log import guarded
from ciuic_hook.shared.measuring.batch_record import Record, named_tensors

FEATURE = "naming batches"
_INDICES, _FIELDS = 32, 3  # that a record names
_FEWEST, _RECENT = 3, 64  # batches from which the usual one is taken


class _Pass:
    """Of one iterator. Its batches are numbered from 0."""

    def __init__(self) -> None:
        self.indices: dict[int, list[int]] = {}
        self.step, self.first = -1, 0  # the step that it last served, and that step's first batch
        self.newest = -1  # the batch that the training got last


class Batches:
    """Records a training's current batch. `loader()`: its loader, or None. `step()`: its completed steps."""

    active: Batches | None = None
    rereads = False  # batches are being read only to pass them

    def __init__(
        self,
        training: str,
        skips: Iterable[list[Any]],
        loader: Callable[[], Any],
        step: Callable[[], int],
        per_step: int = 0,
    ) -> None:
        """`skips`: see `Retry`. `per_step`: the number of batches; if 0, it is counted."""
        self._training, self._loader, self._step = training, loader, step
        self.skips = [skip[1:] for skip in skips if skip[0] == training]
        self.can_skip = True
        self.is_behind: Callable[[], object] = bool  # the loader has yet to pass a skipped step's batches
        self._per_step, self._counts = per_step, not per_step
        self._used = (0, 0)  # a step, and the number of its batches so far
        self._record: Record | None = None
        self._named = 0  # the step in it
        self._pass, self._fetched = _Pass(), deque[list[int]]()
        self._recent, self._usual = deque[tuple[int, str]](maxlen=_RECENT), (0, "")
        self._outer, Batches.active = Batches.active, self

    def close(self) -> None:
        if Batches.active is self:
            Batches.active = self._outer
        if self._record is not None:
            self._record.close()

    def skipped(self, step: int) -> int:
        """The number of batches of this step if it is skipped, otherwise 0."""
        return max((max(1, count) for at, _, count in self.skips if at == step), default=0)

    def fetched(self, count: int) -> None:
        """The training has just taken so many batches from its loader."""
        numbers = range(self._pass.newest - count + 1, self._pass.newest + 1)
        self._fetched = deque(self._pass.indices.get(number, []) for number in numbers)

    def use(self, batch: Any) -> None:
        """Before the pass over the next of them."""
        if not self._fetched:
            self.fetched(1)
        step, (before, count) = self._step() + 1, self._used
        if self._counts and step != before and count:
            self._per_step = count
        self._used = (step, count + 1 if step == before else 1)
        (size, shapes), (usual_size, usual) = _shapes(batch), self._usual
        self._write(step, self._fetched.popleft(), shapes=shapes, usual=usual, larger=size > usual_size)
        self._recent.append((size, shapes))
        if len(self._recent) >= _FEWEST:
            self._usual = sorted(self._recent)[len(self._recent) // 2]

    def begin_step(self) -> None:
        """Without a loader, the step stands for its batch."""
        if self._loader() is None:
            self._write(self._step() + 1, [])

    def updated(self) -> None:
        """What follows, such as a loop's own validation, is not the batch's doing."""
        if self._named:  # some programs have an optimizer for each parameter
            self._write(0, [])

    def _write(self, step: int, indices: list[int], **facts: Any) -> None:
        self._named = step
        if self._record is None and (rank := this_process.current()) is not None:
            self._record = Record(rank.record.page)
        if self._record is not None:
            known = {"training": self._training, "indices": indices[:_INDICES], "count": len(indices)}
            known["per_step"] = max(self._per_step, self._used[1])
            self._record.write(**{"can_skip": self.can_skip, **known, **facts}, step=step)

    # -- inside the loader

    def _pass_of(self, iterator: Any) -> _Pass | None:
        loader, members = self._loader(), vars(iterator)
        if loader is None or members["_dataset"] is not getattr(loader, "dataset", None):
            return None
        found: _Pass = members.get("ciuic_pass") or members.setdefault("ciuic_pass", _Pass())
        return found

    def drawn(self, iterator: Any, drawn: Any) -> Any:
        """What to read for the sampler's next indices. A skipped step gets a readable sample in place of its own."""
        if (this := self._pass_of(iterator)) is None:
            return drawn
        members, indices = vars(iterator), _integers(drawn)
        number = members.get("_send_idx", members["_num_yielded"])
        if members.get("_in_order", True) and "Dispatcher" not in type(self._loader()).__name__:
            this.indices[number] = indices
            this.indices.pop(number - 4096, None)
        if "_send_idx" not in members:  # without workers, the read follows at once
            self._read(this, number)
        ahead = 2 + members["_num_workers"] * members.get("_prefetch_factor", 0)
        passing = self.rereads or self.is_behind()
        near = (total for at, total, _ in self.skips if passing or 0 < at - self._step() <= ahead)
        if not (self.skips and indices and _checksum(indices) in near):
            return drawn
        size = len(members["_dataset"])
        others = ((_checksum(indices) + shift) % size for shift in range(size))
        other = next((item for item in others if item not in indices), indices[0])
        return [other] * len(indices) if hasattr(drawn, "__len__") else other

    def awaits(self, iterator: Any) -> None:
        if "_rcvd_idx" in vars(iterator) and (this := self._pass_of(iterator)) is not None:
            self._read(this, vars(iterator)["_rcvd_idx"])

    def delivered(self, iterator: Any, ended: bool) -> None:
        if (this := self._pass_of(iterator)) is not None:
            count = vars(iterator).get("_rcvd_idx", vars(iterator)["_num_yielded"])
            self._pass, this.newest = this, count - 1 - (self._reads_ahead and not ended)
            self._write(0, [])

    def _read(self, this: _Pass, number: int) -> None:
        step, ahead = self._step() + 1, self._reads_ahead
        if this.step != step or self.rereads:
            this.step, this.first = step, max(0, number - ahead + self.rereads)
        later = ahead and number - this.first >= max(1, self._per_step)
        indices = this.indices.get(number, [])
        can_skip = self.can_skip and bool(indices)
        self._write(step + later, indices, checksum=_checksum(indices), reading=True, can_skip=can_skip)

    @property
    def _reads_ahead(self) -> bool:
        """Accelerate's loaders hold one batch back."""
        return any(kind.__module__ == "accelerate.data_loader" for kind in type(self._loader()).__mro__)


def next_index(original: Callable[..., Any], iterator: Any, /) -> Any:
    drawn = original(iterator)
    other = Batches.active and guarded(FEATURE, Batches.active.drawn, iterator, drawn)
    return drawn if other is None else other


def next_batch(original: Callable[..., Any], iterator: Any, /) -> Any:
    if (active := Batches.active) is None:
        return original(iterator)
    guarded(FEATURE, active.awaits, iterator)
    try:
        batch = original(iterator)
    except StopIteration:
        guarded(FEATURE, active.delivered, iterator, True)
        raise
    guarded(FEATURE, active.delivered, iterator, False)
    return batch


@contextlib.contextmanager
def rereading() -> Iterator[None]:
    before, Batches.rereads = Batches.rereads, True
    try:
        yield
    finally:
        Batches.rereads = before


def skip_engine_step(engine: Any) -> None:
    """DeepSpeed counts its steps and advances its schedule in the update."""
    engine.global_steps += 1
    if engine.lr_scheduler is not None:
        engine.lr_scheduler.step()


def _integers(drawn: Any) -> list[int]:
    """Empty for a stream, and for keys of another type, which may be a sample's content."""
    try:
        return list(map(index, drawn)) if hasattr(drawn, "__len__") else [index(drawn)]
    except TypeError:
        return []


def _checksum(indices: list[int]) -> int:
    return zlib.crc32(repr(indices).encode())


def _shapes(batch: Any) -> tuple[int, str]:
    """The number of values, and the shapes of the largest tensors."""
    found = sorted(named_tensors(batch), key=lambda item: -item[1].numel())
    words = (f"{name} {'×'.join(map(str, item.shape))}".strip() for name, item in found[:_FIELDS])
    return sum(item.numel() for _, item in found), ", ".join(words)


os.register_at_fork(after_in_child=lambda: setattr(Batches, "active", None))
