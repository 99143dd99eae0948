"""Forked worker processes. Template rendering holds the GIL, and forking shares the tokenizer's memory."""

import multiprocessing
import os
import signal
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from itertools import chain, islice
from typing import Any, TypeVar

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError

Task = TypeVar("Task")
Result = TypeVar("Result")
_inherited: list[Callable[[Any], Any]] = []  # in a worker: its function, which is never pickled


def ordered_map(
    function: Callable[[Task], Result], tasks: Iterator[Task], workers: int
) -> Generator[Result, None, None]:
    """Like `map`, with a bounded number of tasks in flight."""
    first = list(islice(tasks, max(workers, 2)))
    if len(first) < 2:
        yield from map(function, first)
        return
    count = min(len(first), workers)
    pending: deque[Future[Result]] = deque()
    with _pool(function, count) as pool:
        for task in chain(first, tasks):
            pending.append(pool.submit(_run, task))
            if len(pending) > 3 * count:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


@contextmanager
def child(
    function: Callable[[Task], Result], preload: Callable[[], None]
) -> Iterator[Callable[[Task], Result]]:
    """Yields `function` as a call into a child process, which starts on `preload` at once."""
    with _pool(function, 1) as pool:
        pool.submit(preload)
        yield lambda task: pool.submit(_run, task).result()


@contextmanager
def _pool(function: Callable[[Any], Any], count: int) -> Iterator[ProcessPoolExecutor]:
    pool = ProcessPoolExecutor(count, multiprocessing.get_context("fork"), _start, (function,))
    try:
        yield pool
    except BrokenProcessPool as error:
        raise WorkerKilledError(Message("prepare.worker_killed")) from error
    finally:
        pool.shutdown(cancel_futures=True)


class WorkerKilledError(PrepareError):
    """Not a fault of the data: the work so far remains valid."""


def _start(function: Callable[[Any], Any]) -> None:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the library's thread pool does not survive a fork
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    _inherited.append(function)


def _exit_with_parent() -> None:
    if parent := multiprocessing.parent_process():
        parent.join()
        os._exit(1)


def _run(task: Any) -> Any:
    return _inherited[-1](task)
