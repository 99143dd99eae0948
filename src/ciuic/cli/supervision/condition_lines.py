"""A run's conditions as lines of `--follow`. It shares the terminal with the program, so it leaves out notes."""

import re
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from ciuic.messages import join
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.view.run_view import RunView

_LINE_BYTES, _COMPARED, _KEPT_LINES = 2000, 200, 200


class ConditionLines:
    """Turns conditions into lines: each once, without what an event has shown. Lasting ones are shown at the end."""

    def __init__(self) -> None:
        self._known: set[tuple[str, str]] = set()
        self._new: list[Condition] = []
        self._said: deque[str] = deque(maxlen=_KEPT_LINES)

    def note(self, view: RunView) -> None:
        for item in view.conditions:
            name = (item.kind, item.key or re.sub(r"\d+", "", item.reason))
            noticed = view.verdict.told and item.reason == view.verdict.reason  # an event, with other figures
            if not (name in self._known or (item.lasting and not item.key) or item.severity == "note"):
                self._new.append(replace(item, reason="") if noticed else item)
            self._known.add(name)

    def after(self, news: Sequence[str]) -> list[str]:
        """The lines of events, and then those of the new conditions."""
        self._said.extend(one_line(line, _LINE_BYTES) for line in news)
        new, self._new = self._new, []
        lines = (
            _line(
                "" if self._was_said(it.reason, *it.lines[:1]) else it.reason,
                "" if self._was_said(it.advice) else it.advice,
            )
            for it in new
        )
        return [*news, *filter(None, lines)]

    def at_end(self, view: RunView) -> list[str]:
        self.note(view)
        lasting = (item for item in view.conditions if item.lasting and item.reason not in view.reason)
        return [*self.after(()), *(_line(item.reason, item.advice) for item in lasting)]

    def _was_said(self, *texts: str) -> bool:
        starts = [one_line(text, _LINE_BYTES)[:_COMPARED] for text in texts]
        return any(start in line for start in starts for line in self._said)


def _line(reason: str, advice: str) -> str:
    return join([one_line(reason, _LINE_BYTES), advice], "lines")
