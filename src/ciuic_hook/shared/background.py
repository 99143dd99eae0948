"""One piece of work at a time beside the training loop, in a thread.

A thread, not a process: the copy stays where it is, hashing, torch's serialisation and writing release the interpreter,
and the writer cannot outlive or die without the rank.
"""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

T = TypeVar("T")


class Background(Future[T]):
    """Work that has begun. Unlike an executor's thread, it does not keep the process from exiting."""

    def __init__(self, work: Callable[[], T], name: str = "checkpoint") -> None:
        super().__init__()
        # A daemon: a rank that ends by an error must not wait for a file system that does not answer.
        threading.Thread(target=self._run, args=(work,), name=name, daemon=True).start()

    def wait(self, seconds: float | None = None) -> bool:
        """Whether it is done within so many seconds; None waits for as long as it takes."""
        return bool(wait([self], seconds).done)

    def _run(self, work: Callable[[], T]) -> None:
        try:
            self.set_result(work())
        except BaseException as error:
            del work  # the error keeps its frames until the next garbage collection, and they hold tensors
            traceback.clear_frames(error.__traceback__)
            self.set_exception(error)
