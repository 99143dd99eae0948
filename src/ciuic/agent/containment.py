"""The boundary around evidence, metrics and logs: an error there is reported once, and the agent goes on."""

import contextlib
import traceback
from collections.abc import Callable
from pathlib import Path
from types import TracebackType

from ciuic.messages import Message
from ciuic.system.masking import first_words

_LONGEST = 200

# Per process, like a logger: the parts that fail are spread over the whole agent.
_failed: set[str] = set()
_unreported: list[str] = []


class contained(contextlib.ContextDecorator):  # noqa: N801 - used like contextlib.suppress
    """Leave the block at an error. The caller's state must allow the next turn, whichever line has failed."""

    def __init__(self, part: str) -> None:
        self._part = part

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        if self._part not in _failed:
            _failed.add(self._part)
            *_, (frame, line) = traceback.walk_tb(trace)
            where = f"{Path(frame.f_code.co_filename).name}:{line}"
            text = first_words(traceback.format_exception_only(error)[0].strip(), _LONGEST)
            _unreported.append(Message("containment.failed", part=self._part, error=text, where=where))
        return True


def or_withheld(mask: Callable[[str], str]) -> Callable[[str], str]:
    """`mask`, but a text at which it fails is replaced: it may hold a secret."""

    def guarded(text: str) -> str:
        with contained("masking"):
            return mask(text)
        return "(withheld: masking failed)"

    return guarded


def report_failures(tell: Callable[[str], None]) -> None:
    """Tell the first error of each part that has failed since the last call."""
    while _unreported:
        tell(_unreported.pop(0))
