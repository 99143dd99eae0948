"""Long reads before training starts: rank 0 decides what is read, all ranks do their share and mark progress.

Every rank marks progress as long as any rank's work advances. When all that is left stands still, none does, and the
supervisor sees a load that hangs.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from ciuic.states import Phase
from ciuic.trainer.runtime.channel import Channel
from ciuic_hook.shared.background import Background
from ciuic_hook.shared.progress import ProgressRecord

T = TypeVar("T")

_ROUND_S = 0.5  # between two agreements on the progress


@dataclass(frozen=True, kw_only=True)
class Member:
    """One of `size` ranks that work on a task. `moved` is told how many more bytes are through."""

    rank: int
    size: int
    moved: Callable[[int], None]


@dataclass(frozen=True)
class _Finished:
    result: Any


class SharedReads:
    """Splits long reads among the ranks. All call `lead`; only its work on rank 0 calls `on_all` or `on_leader`."""

    def __init__(self, ranks: Channel, page: ProgressRecord) -> None:
        self.member = Member(rank=ranks.rank, size=ranks.size, moved=self._count)
        self._bytes = 0  # that this rank has got through
        self._ranks = ranks
        self._page = page

    def lead(self, work: Callable[[], T]) -> T:
        """Rank 0's result of `work`, on every rank; what `work` raises is raised on rank 0."""
        order = self._ranks.from_leader(_Finished(work()) if self._ranks.rank == 0 else None)
        while not isinstance(order, _Finished):
            result = self._run(order or _nothing)
            if order is not None:
                self._ranks.to_leader(result)
            order = self._ranks.from_leader(None)
        found: T = order.result
        return found

    def on_all(self, task: Callable[[Member], T]) -> list[T]:
        """The results of `task` on every rank, in the order of ranks. It is pickled; an exception ends its rank."""
        self._ranks.from_leader(task)
        return self._ranks.to_leader(self._run(task))

    def on_leader(self, task: Callable[[Member], T]) -> T:
        """The result of `task` on rank 0 alone. Its exceptions may be caught."""
        self._ranks.from_leader(None)
        return self._run(task)

    def _run(self, task: Callable[[Member], T]) -> T:
        """This rank's result of `task`, once every rank has finished its own."""
        seen, marks = self._bytes, 0
        job = Background(partial(task, self.member), "resume")
        while True:
            running = not job.wait(_ROUND_S)
            before, seen = seen, self._bytes
            busy, advanced = self._ranks.sums(running, seen != before)
            if advanced:
                marks += 1
                self._page.mark(step=0, phase=Phase.LOAD, micro_step=marks)
            if not busy:
                return job.result()

    def _count(self, size: int) -> None:
        self._bytes += size


def _nothing(_member: Member) -> None:
    return None
