"""Saving on request in a loop that no framework drives: one of its own saves, repeated for the current step."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
from collections.abc import Callable
from dataclasses import replace

from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common.program_saves import OF_ONE_RANK, REQUESTED, Call, Save
from ciuic_hook.runtime import saving
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.saves.ledger import LedgerEntry
from ciuic_hook.shared.training.agreement import Ranks

_STATE = (".json", ".pt", ".pth", ".pkl", ".bin", ".yaml", ".yml", ".txt")
_BESIDE_NS = 10**9
_WAIT_S = 600.0


def renamer(name: str, step: int | None) -> Callable[[int], str] | None:
    """Gives the name for another step. A program may derive its place in the data from the number in it."""
    numbers = re.findall(r"\d+", name)
    if re.search("epoch|best|final", name, re.IGNORECASE) or not step:
        return None
    if [int(number) for number in numbers] == [step]:
        width = len(numbers[0]) * numbers[0].startswith("0")
        return lambda other: name.replace(numbers[0], str(other).zfill(width))
    return (lambda _: name) if not numbers and re.search("last|latest", name, re.IGNORECASE) else None


def _obstacle(save: Save) -> str:
    """Why the call alone does not make this checkpoint."""
    files, parent = save.files(), os.path.dirname(save.path)
    if not save.written or save.callers() != program_saves.place()[1]:
        return f"not every rank takes part in the program's save to {save.path}"
    if save.path != save.call.path or not files:
        return f"the program has moved {save.call.path}, or saves other parts beside it"
    for name, value in files.items():
        by_call = save.before.get(name) != value == save.at_return.get(name)
        if not (by_call or OF_ONE_RANK.match(name)):
            return f"the program writes {name} by itself"
    began = min(changed for _, changed in files.values()) - _BESIDE_NS
    for item in os.scandir(parent):
        with contextlib.suppress(FileNotFoundError):
            if item.name.endswith(_STATE) and "log" not in item.name and item.stat().st_mtime_ns > began:
                return f"the program writes {item.name} by itself"
    return ""


class Repeater:
    """Repeats a save on request. Rank 0 judges only the first with a name for other steps, at a later step."""

    def __init__(self) -> None:
        self._call: Call | None = None
        self._request: saving.SaveRequest | None = None
        self._judged = False
        self._step = 0

    def resumed(self, save: LedgerEntry | None, call: Call) -> None:
        """A save that the hook has made was judged before it."""
        if save is not None and save.reason == REQUESTED and not self._judged:
            self._judged, self._call = True, call

    def between_steps(self, framework: str, step: int | None) -> None:
        """Every rank calls it where the program's state is that of a whole number of steps."""
        if step is None or step == self._step or threading.current_thread() is not threading.main_thread():
            return
        call = attempt(saving.FEATURE, self._due, framework, step)
        if call is not None and self._request is not None:
            if call.reason:
                program_saves.save(call, call.run)
            _barrier()
            program_saves.tell(framework, program_saves.Observer.settle, _WAIT_S)
            self._request.leave(_barrier)

    def _due(self, framework: str, step: int) -> Call | None:
        observer = program_saves.observer(framework)
        last, save = (observer and not observer.blind and observer.last) or (None, None)
        if last and last.again and last.framework == framework and step != last.step and not self._judged:
            self._judged = True
            self._call = last if _is_repeatable(last, save) else None
        call = self._call
        if call is None or call.again is None or call.framework != framework or StepReporter.holder is None:
            return None
        self._step, self._request = step, self._request or saving.SaveRequest.listen(StepReporter.holder.rank)
        if self._request is None or not self._request.due(step):
            self._call = call if self._request else None
            return None
        if last and _kind(last.path) == _kind(call.path):
            if last.step == step:
                return last  # the program has just made it
            if (same := call.again(last.step or 0)) is None or same.path != last.path:
                note("no checkpoint on request: the program counts its steps in another way")
                return last
        found = call.again(step)
        return found and replace(found, reason=REQUESTED)


def _is_repeatable(call: Call, save: Save | None) -> bool:
    ranks = Ranks(*program_saves.place(), f"repeat/{os.getenv('CIUIC_GENERATION')}/{call.step}")
    if save is None:
        return not (ranks.decides or ranks.receive("why", _WAIT_S))
    why = "its saves could not be checked"
    try:
        why = _obstacle(save)
    finally:
        ranks.publish("why", why)
    if why:
        note(f"no checkpoint on pause or before the time limit: {why}")
    return not why


def _kind(path: str) -> str:
    return re.sub(r"\d+", "*", path)


def _barrier() -> None:
    if program_saves.place()[1] > 1:
        sys.modules["torch"].distributed.barrier()


repeater = Repeater()
