"""One deadline for all Slurm queries of a command, and a notice while it waits.

Slurm's clients try for a minute or more by themselves when the controller is gone; they are ended when the time is up.
"""

import contextlib
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from ciuic.messages import Message, code_of
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler.squeue import Answer

TELL_S = 2.5
_SILENT = re.compile(
    r"unable to contact|socket timed out|connection (refused|reset|timed out)|zero bytes|can't find an address"
    r"|rate limit",
    re.IGNORECASE,
)


class QueryDeadline:
    """Runs Slurm commands under one deadline, which starts with the first. Each distinct command runs only once.

    `silent`: why there is no answer, "" while there was one to each command.
    """

    def __init__(
        self,
        limit_s: float,
        ask: Callable[[Sequence[str], float], Answer | None] = squeue.ask,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.silent = ""
        self._limit_s, self._ask, self._clock = limit_s, ask, clock
        self._until: float | None = None
        self._said: dict[tuple[str, ...], Answer | None] = {}

    def __call__(self, command: Sequence[str]) -> Answer | None:
        key = tuple(command)
        if key not in self._said:
            self._said[key] = self._asked(command)
        return self._said[key]

    def _asked(self, command: Sequence[str]) -> Answer | None:
        self._until = self._clock() + self._limit_s if self._until is None else self._until
        left = self._until - self._clock()
        answer = self._ask(command, left) if left > 0 else None
        if unheard(answer) and code_of(self.silent) != "interruptions.throttled":
            said = answer.err.strip().splitlines()[-1] if answer else ""
            said = Message("interruptions.throttled") if squeue.THROTTLED.search(said) else said
            self.silent = said or Message("scheduler.timeout", tool=command[0], seconds=self._limit_s)
        return answer


def unheard(answer: Answer | None) -> bool:
    """Whether the controller has not heard the question, as far as its client can tell."""
    return answer is None or (answer.code != 0 and _SILENT.search(answer.err) is not None)


@contextlib.contextmanager
def telling(say: Callable[[str], object], text: str) -> Iterator[None]:
    """While this lasts longer than people take for a command that works, say why."""
    timer = threading.Timer(TELL_S, say, [text])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
