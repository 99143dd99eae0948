"""A data loader's place in its epoch, which a checkpoint of the model leaves out."""

from __future__ import annotations

import contextlib
import functools
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from ciuic_hook.runtime.batches import rereading
from ciuic_hook.runtime.generators import Generators
from ciuic_hook.runtime.read_ahead import ReadAhead
from ciuic_hook.runtime.workers import Workers
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.training.global_generators import random_state, set_random_state


def is_stateful(loader: Any) -> bool:
    """Whether it saves its own position, as torchdata's does."""
    return hasattr(loader, "load_state_dict") and getattr(loader, "use_stateful_dataloader", True)


class Position:
    """Follows the passes over one loader. After `restore`, the next pass continues the one that was saved.

    The sampler draws its order again with the random numbers of that time. A plain DataLoader then skips indices;
    any other loader has to read the batches that it skips.
    """

    def __init__(self, loader: Callable[[], Any], in_use: Callable[[], Any] = tuple) -> None:
        """`in_use`: the iterators that a framework trains on, if it is known."""
        self._loader, self._in_use = loader, in_use
        self._waiting: Callable[[], Any] = lambda: None  # the newest pass that was made while it `waits`
        self._pass: dict[str, Any] = {}
        self._restored: dict[str, Any] = {}  # until its first batch is taken
        self.waits = False  # for the training loop: a pass that is read before it is not the one to continue
        self._open: list[weakref.ref[_Batches]] = []
        self._epochs: tuple[Any, Any] = (
            None,
            None,
        )  # of the last pass: as the program set it, and as it was used
        self._shifts = False  # the program counts its epochs from 0 again
        self.fetched: Callable[[Any], object] | None = None  # sees each batch
        self.ahead: ReadAhead | None = None  # for a loop that may read ahead by itself
        self._is_taken = False  # see `resume`
        self._passes = self._stepped = 0  # the numbers of the newest pass, and of the last step's
        self.discard = 0  # the batches of a skipped step that are yet to be taken
        self.workers = Workers()  # of the newest pass
        _positions.append(self)

    def state(self, unused: int = 0) -> dict[str, Any]:
        """`unused`: batches that were fetched ahead. A pass that only looked at a batch has been dropped by now."""
        running = self.running
        found = self._restored or (running.this if running else self._pass)
        state = {**found, "count": found["count"] - unused, "discard": self.discard} if found else {}
        if state and not self._restored:
            state.update(now={**_order(self._loader()), "random": None}, over=self._is_over())
        if state:
            state["workers"] = (running.workers if running and not self._restored else self.workers).state()
        return {**state, "ahead": self.ahead.state()} if state and self.ahead else state

    def _is_over(self) -> bool:
        """Whether a loop has no open pass, so that it will begin a new one."""
        return not (self.running or (self.ahead and self.ahead.depth))

    @property
    def loses_draws(self) -> bool:
        return not self._restored and self._is_over() and self.workers.loses_draws

    @property
    def running(self) -> _Batches | None:
        """The framework's pass, or else the oldest open one that has been read. One that was left may not be freed yet."""
        passes = [it for it in (item() for item in self._open) if it and not it.ended]
        return min(passes, key=lambda it: (it not in self._in_use(), not it.this["count"]), default=None)

    def restore(self, state: dict[str, Any]) -> None:
        self._restored, self.discard = dict(state), state.get("discard", 0)
        self.restore_draws(self._restored, continues=True)
        self._restored.pop("workers", None)
        if (ahead := self._restored.pop("ahead", None)) and self.ahead:
            self.ahead.restore(ahead)

    def restore_draws(self, state: dict[str, Any], *, continues: bool) -> None:
        """The generators of the data set and the collator, here and in workers."""
        self.workers.restore(state.get("workers", {}), continues=continues)
        _draws(self._loader()).restore(state.get("now", {}).get("draws", {}))

    def resume(self) -> None:
        """A loop's steps begin. A pass that it has made and not read stands for the saved one."""
        self._is_taken = getattr(self._waiting(), "gi_frame", None) is not None
        self.waits = False

    def end_step(self) -> bool:
        """See `ReadAhead.end_step`."""
        running, before = self.running, self._stepped
        self._stepped = running.number if running else 0
        return self.ahead is None or self.ahead.end_step(before, self._stepped)

    def close(self) -> None:
        if self in _positions:
            _positions.remove(self)

    def _iterate(self, original: Callable[[], Iterator[Any]], loader: Any) -> Iterator[Any]:
        self._passes += 1
        if self.waits and self._restored and not (self.ahead and self.ahead.lead == self._passes):
            self._waiting = weakref.ref(batches := self._deferred(original, loader, self._passes))
            return batches
        if self._is_taken and "now" in self._restored:  # the program has left that one
            self._restored["over"] = True
        return self._begin(original, loader, self._passes)

    def _deferred(self, original: Callable[[], Iterator[Any]], loader: Any, number: int) -> Iterator[Any]:
        yield from original() if self.waits else self._begin(original, loader, number)

    def _begin(self, original: Callable[[], Iterator[Any]], loader: Any, number: int) -> Iterator[Any]:
        if self._restored.get("over"):
            _set_order(loader, self._restored["now"])
            self._restored, self.workers.continues = {}, False
        given, restored = getattr(_sampler(loader), "epoch", None), self._restored
        if restored:
            self._pass, self._shifts = dict(restored), given != restored["epoch"]
        else:
            before, used = self._epochs
            behind = self._shifts and isinstance(given, int) and given <= used
            self._pass = {
                "count": 0,
                "epoch": used + (given != before) if behind else given,
                "iter": _order(loader),
            }
        self._epochs = (given, self._pass["epoch"])
        plain = sys.modules["torch"].utils.data.DataLoader
        indexed = type(loader).__iter__ is plain.__iter__ and hasattr(loader.dataset, "__getitem__")
        indexed = indexed and not isinstance(loader.dataset, sys.modules["torch"].utils.data.IterableDataset)
        skipping, members = None, {}
        if restored and indexed:
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            members[name] = skipping = _Skipping(getattr(loader, name), restored["count"])
        base = vars(vars(loader).get("base_dataloader", loader))
        if (restored and indexed) or self.workers.restored:
            base["_iterator"] = None  # of persistent workers
        elif base.get("_iterator") is None:
            self.workers = Workers()
        workers = self.workers
        with _as_then(loader, self._pass["epoch"], restored.get("iter")), replaced(loader, **members):
            if (
                skipping is not None and restored["iter"]["reused"]
            ):  # that pass drew no seed for its workers first
                skipping.skip()
            with workers.expecting():
                inner = original()
        first = functools.partial(self._first, inner, loader, self._pass, skipping)
        # Accelerate's loaders start their workers with the first batch.
        return self._opened(
            inner, workers.expecting()(first) if "base_dataloader" in vars(loader) else first, number
        )

    def _opened(self, inner: Iterator[Any], first: Callable[[], Any], number: int) -> _Batches:
        """Not in the frame that starts the workers: a traceback from there may keep it, and the pass would stay open."""
        batches = _Batches(self, inner, self._pass, first)
        batches.number = number
        self._open = [*(item for item in self._open if item() is not None), weakref.ref(batches)]
        return batches

    def _first(
        self, inner: Iterator[Any], loader: Any, this: dict[str, Any], skipping: _Skipping | None
    ) -> Any:
        self._restored = {}
        if not this["count"]:
            this["next"] = _order(loader)
        elif skipping is None or skipping.remains:  # workers have begun with the sampler by now
            with _as_then(loader, this["epoch"], this["next"]):
                if skipping is not None:
                    skipping.skip()
                else:
                    with rereading():
                        deque(islice(inner, this["count"]), 0)
        with _as_then(loader, this["epoch"], None):
            return next(inner)


_positions: list[Position] = []
_entered: set[int] = set()  # a loader's `__iter__` may call that of its base class


def position_of(loader: Any) -> Position | None:
    found = (item for item in _positions[::-1] if loader is not None and item._loader() is loader)  # noqa: SLF001
    return next(found, None)


def follow(loader_class: Any) -> None:
    """Let a `Position` see the passes over loaders of this class."""
    owner = next(item for item in loader_class.__mro__ if "__iter__" in vars(item))
    original = vars(owner)["__iter__"]
    if hasattr(original, "ciuic_follows"):
        return

    @functools.wraps(original)
    def iterate(loader: Any) -> Any:
        position = position_of(loader)
        if position is None or id(loader) in _entered:
            return original(loader)
        _entered.add(id(loader))
        try:
            return position._iterate(functools.partial(original, loader), loader)  # noqa: SLF001
        finally:
            _entered.discard(id(loader))

    vars(iterate)["ciuic_follows"] = True
    owner.__iter__ = iterate


class _Batches:
    """Counts the batches of a pass."""

    def __init__(
        self, position: Position, inner: Iterator[Any], this: dict[str, Any], first: Callable[[], Any]
    ) -> None:
        self._position, self._inner, self.this, self.ended = position, inner, this, False
        self._next: Callable[[], Any] = first
        self.number = 0  # among the loader's passes in this process
        self.workers = position.workers

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        if (ahead := self._position.ahead) is not None and ahead.replay:
            return ahead.delivered(ahead.replay.popleft(), self.number)
        while self._position.discard:
            with rereading():
                self._take()
            self._position.discard -= 1
        batch = self._take()
        if self._position.fetched is not None:
            self._position.fetched(batch)
        return batch if ahead is None else ahead.delivered(batch, self.number)

    def _take(self) -> Any:
        take, self._next = self._next, self._inner.__next__
        try:
            batch = take()
        except StopIteration:
            self.ended = True
            raise
        self.this["count"] += 1
        return batch

    def __len__(self) -> int:
        return len(self._inner)  # type: ignore[arg-type]

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_inner"), name)


class _Skipping:
    """A sampler whose first pass begins later."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._sampler, self.remains = sampler, count
        self.skip_batches = count  # as in Accelerate's sampler
        self._rest: Iterator[Any] | None = None

    def skip(self) -> None:
        if self.remains:
            self._rest = iter(self._sampler)
            deque(islice(self._rest, self.remains), 0)
            self.remains = 0

    def __iter__(self) -> Iterator[Any]:
        self.skip()
        rest, self._rest = self._rest, None
        yield from self._sampler if rest is None else rest

    def __len__(self) -> int:
        return len(self._sampler)


def _sampler(loader: Any) -> Any:
    found = (getattr(loader, "sampler", None), getattr(loader, "batch_sampler", None))
    candidates = (*found, getattr(found[1], "sampler", None), getattr(loader, "dataset", None))
    return next(
        (
            item
            for item in candidates
            if isinstance(getattr(item, "epoch", None), int) and "epoch" in vars(item)
        ),
        None,
    )


def _generators(loader: Any) -> list[Any]:
    batches = getattr(loader, "batch_sampler", None)
    owners = (loader, getattr(loader, "sampler", None), getattr(batches, "sampler", None))
    found = [getattr(item, "generator", None) for item in owners] + [
        getattr(loader, "synchronized_generator", None)
    ]
    return [item for item in found if hasattr(item, "set_state")]


def order_of(loaders: list[Any]) -> list[Any]:
    """The states of the loaders' own generators."""
    return [item.get_state() for loader in loaders for item in _generators(loader)]


def set_order(loaders: list[Any], states: list[Any]) -> None:
    for generator, state in zip((item for loader in loaders for item in _generators(loader)), states):
        generator.set_state(state)


def _draws(loader: Any) -> Generators:
    return Generators.of(loader, without=_generators(loader))


def _set_order(loader: Any, order: dict[str, Any]) -> None:
    set_order([loader], order["generators"])
    if order["iteration"] is not None:
        loader.iteration = order["iteration"]


def _order(loader: Any) -> dict[str, Any]:
    """What decides the order of a pass. Accelerate's loaders count their passes in `iteration`."""
    return {
        "random": random_state(),
        "generators": order_of([loader]),
        "draws": _draws(loader).state(),
        "reused": vars(loader).get("_iterator") is not None,
        "iteration": getattr(loader, "iteration", None),
    }


@contextlib.contextmanager
def _as_then(loader: Any, epoch: int | None, order: dict[str, Any] | None) -> Iterator[None]:
    """The loader's own generators keep what they draw here; the program's do not."""
    sampler, now = _sampler(loader), order and _order(loader)
    if order:
        set_random_state(order["random"])
        _draws(loader).restore(order.get("draws", {}))
        _set_order(loader, order)
    differs = sampler is not None and sampler.epoch != epoch and not hasattr(loader, "iteration")
    try:
        with replaced(sampler, epoch=epoch) if differs else contextlib.nullcontext():
            yield
    finally:
        if now:
            set_random_state(now["random"])
            _draws(loader).restore(now["draws"])
