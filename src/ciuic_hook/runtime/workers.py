"""The random numbers that a DataLoader's workers draw, as for augmentation or masking.

A resume skips the indices of the batches that were trained on, so new workers would draw other numbers for the rest.
Each batch therefore arrives with the state of its worker's generators, and new workers continue from those states.
"""

from __future__ import annotations

import contextlib
import pickle
import random
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from ciuic_hook.runtime.generators import FEATURE, Generators
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.snapshots.capture import replaced

_AHEAD = 2  # batches that a framework may have taken from the loader without training on them
# Persistent workers cost the program one random number when they start, also those of a validation.
_started, _restarting = Counter[str](), set[str]()


class Workers:
    """Tracks the random state of one loader's workers in the rank: of the first iterator made while `expected`."""

    expected: Workers | None = None

    def __init__(self) -> None:
        self._iterator: Callable[[], Any] = lambda: None
        self._seed: Any = None  # the state of the generator that has seeded the workers
        self._first: dict[int, bytes] = {}  # by worker: at the beginning of the pass
        self._latest: dict[int, bytes] = {}
        self._after: dict[int, bytes] = {}  # by the number of a recent batch in its pass
        self._count = self._skipped = self._received = self._kept = 0  # of workers; the others, of batches
        self._reused = self.continues = False
        self.restored: dict[str, Any] = {}  # until new workers have started with it

    def state(self) -> dict[str, Any]:
        iterator = self._iterator()
        end = getattr(iterator, "_rcvd_idx", self._received - self._skipped) + self._skipped
        after = {at: it for at, it in self._after.items() if end - self._count - _AHEAD <= at < end}
        own = {"seed": self._seed, "count": self._count, "reused": self._reused, "after": after}
        own = self.restored or {**own, "first": dict(self._first), "latest": dict(self._latest)}
        return {**own, "started": [*_restarting, *(name for name, count in _started.items() if count == 1)]}

    @property
    def loses_draws(self) -> bool:
        """Whether persistent workers would begin another pass with draws for batches that nobody has taken."""
        own = getattr(self._iterator(), "__dict__", {})
        drawn = own.get("_persistent_workers") and any(self._latest.values())
        return bool(drawn and own.get("_send_idx", 0) > own.get("_rcvd_idx", 0))

    def restore(self, state: dict[str, Any], *, continues: bool) -> None:
        """`continues`: the next pass is the one that was saved."""
        self.restored, self.continues = state if state.get("count") else {}, continues
        _restarting.update({*state.get("started", ())} - _started.keys())

    @contextlib.contextmanager
    def expecting(self) -> Iterator[None]:
        Workers.expected = self
        try:
            yield
        finally:
            Workers.expected = None

    def start(self, construct: Callable[[], None], iterator: Any, loader: Any) -> None:
        """An error of ours leaves the iterator to torch, unless there are saved workers to continue."""
        follow = partial(self._follow, iterator, loader)
        if (resumes := follow() if self.restored else attempt(FEATURE, follow)) is None:
            return construct()
        worker = _Worker(loader, dict(self._latest))
        with replaced(loader, collate_fn=worker.collate, worker_init_fn=worker.begin):
            if not resumes:
                return construct()
            return _restart(
                construct, iterator, loader, self._seed, draws=not self._reused, skipped=self._skipped
            )

    def _follow(self, iterator: Any, loader: Any) -> bool:
        """Whether the workers continue from saved states."""
        saved, self.restored = self.restored, {}
        receive, sampler = type(iterator)._get_data, loader._index_sampler  # noqa: SLF001
        self._count, self._kept = (
            loader.num_workers,
            _AHEAD + loader.num_workers * (1 + loader.prefetch_factor),
        )
        self._skipped = skipped = getattr(sampler, "skip_batches", 0)
        self._first, self._after, self._reused = {}, {}, False
        if resumes := saved.get("count") == self._count and (self.continues or loader.persistent_workers):
            self._first = dict(saved["first" if self.continues else "latest"])
            self._after = {at: it for at, it in saved["after"].items() if at < skipped}
            self._reused = saved["reused"] or not self.continues
        self._seed = saved["seed"] if resumes else _generator_of(loader).get_state()
        self._latest = self._first | {at % self._count: self._after[at] for at in sorted(self._after)}
        self._iterator, self._received = weakref.ref(iterator), skipped
        vars(iterator)["_get_data"] = partial(self._receive, receive, self._iterator)
        return bool(resumes)

    def _receive(self, receive: Callable[[Any], Any], reference: Callable[[], Any]) -> tuple[Any, Any]:
        number, data = receive(reference())
        if type(data) is _Batch:
            at = number + self._skipped
            self._latest[data.worker] = self._after[at] = data.generators
            self._received = max(self._received, at + 1)
            self._after.pop(at - self._kept, None)
            return number, data.batch
        if not isinstance(number, int):  # a persistent worker confirms a new pass
            self._first, self._after, self.restored, self._reused = dict(self._latest), {}, {}, True
            self._skipped = self._received = 0
        return number, data


def begin_training() -> None:
    _started.clear()
    _restarting.clear()


def construct(original: Callable[..., None], iterator: Any, /, loader: Any) -> None:
    """Surrounds the constructor of torch's iterator with workers."""
    workers, Workers.expected = Workers.expected, None
    begin = partial(original, iterator, loader)
    if type(iterator).__module__ != "torch.utils.data.dataloader":
        return begin()
    if workers is not None:
        return workers.start(begin, iterator, loader)
    if loader.persistent_workers:
        name = _name_of(loader)
        _started[name] += 1
        if name in _restarting:
            _restarting.remove(name)
            return _restart(begin, iterator, loader, _generator_of(loader).get_state(), draws=False)
    return begin()


def _name_of(loader: Any) -> str:
    """The same in the next start."""
    with contextlib.suppress(Exception):
        return f"{type(loader.dataset).__name__} {len(loader.dataset)}"
    return type(loader.dataset).__name__


def _generator_of(loader: Any) -> Any:
    return loader.generator or sys.modules["torch"].default_generator


def _restart(
    construct: Callable[[], None], iterator: Any, loader: Any, seed: Any, *, draws: bool, skipped: int = 0
) -> None:
    """Starts the workers as if they had served the `skipped` batches. `draws`: the first pass drew its seed here."""
    torch = sys.modules["torch"]
    copy = torch.Generator(_generator_of(loader).device).set_state(seed)
    with (
        replaced(loader, generator=copy),
        replaced(iterator, _try_put_index=bool),
    ):
        construct()
    if draws:
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
    for _ in range(skipped % loader.num_workers):
        next(iterator._worker_queue_idx_cycle)  # noqa: SLF001
    for _ in range(loader.num_workers * loader.prefetch_factor):
        iterator._try_put_index()  # noqa: SLF001


class _Batch(NamedTuple):
    batch: Any
    worker: int
    generators: bytes  # empty if it has never drawn


class _Worker:
    """Wraps a worker's init and collate functions, to restore its generators and send their state with batches."""

    def __init__(self, loader: Any, states: dict[int, bytes]) -> None:
        self._init, self._collate, self._states = loader.worker_init_fn, loader.collate_fn, states
        self._number, self._initial, self._generators = 0, dict[Any, Any](), Generators()

    def begin(self, number: int) -> None:
        if self._init is not None:
            self._init(number)
        self._number = number
        attempt(FEATURE, self._restore)

    def collate(self, samples: Any) -> _Batch:
        return _Batch(self._collate(samples), self._number, attempt(FEATURE, self._drawn) or b"")

    def _restore(self) -> None:
        torch, numpy = sys.modules["torch"], sys.modules.get("numpy")
        shared = (vars(random)["_inst"], torch.default_generator, numpy and numpy.random.mtrand._rand)  # noqa: SLF001
        self._generators = Generators(torch.utils.data.get_worker_info().dataset, self._collate, *shared)
        self._initial = self._generators.state()
        if saved := self._states.get(self._number):
            self._generators.restore(pickle.loads(saved))  # noqa: S301 - from the run's private files

    def _drawn(self) -> bytes:
        drawn = {at: it for at, it in self._generators.state().items() if it != self._initial.get(at)}
        return pickle.dumps(drawn) if drawn else b""
