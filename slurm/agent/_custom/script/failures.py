"""Decides whether a failed srun step is a crash of the training, without help from the start-up hook. Pure.

A step that was seen to train has crashed as soon as one of its tasks fails. Any other failed step is judged when the
script has exited with 0: it does not count if the script expects the failure (`srun ... || true`), ended the step
itself, or went on to train or to run longer steps.
"""

import re
import shlex
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from contract._log_formats import launchers
from contract.states import ExitCode

_REPORT, _EXIT, _OOM = map(re.compile, (launchers.SRUN_TASK + ".+", launchers.SRUN_EXIT, launchers.SRUN_OOM))
_TOLERATED = re.compile(
    r"\bsrun\s(?P<before>[^\n]*?)\|\|\s*(?:true\b|:(?!\S)|:[;)])"
    r"|\b(?:if|while|until)\s+(?:!\s+)?srun\s(?P<tested>[^\n;]*)"
)
_SHELL_SIGNAL = 128


@dataclass(frozen=True, kw_only=True)
class StepFailure:
    """`code` is negative for a signal. `task` and `node` are known if srun named them."""

    code: int
    task: int | None = None
    node: str = ""
    text: str = ""


@dataclass(kw_only=True)
class _Step:
    started: float
    words: Sequence[str] = ()
    ended: float | None = None
    failure: StepFailure | None = None
    trained: bool = False
    excused: bool = False


def reported_failure(line: str) -> StepFailure | None:
    """The failed task that this line of srun reports."""
    found = _REPORT.search(line)
    if found is None:
        return None
    if exited := _EXIT.match(found[0]):
        code = int(exited["code"] or -launchers.SIGNALS[exited["signal"].lower()])
    else:
        code = -signal.SIGKILL if _OOM.match(found[0]) else int(ExitCode.FAILED)
    return StepFailure(code=code, task=int(found["first_task"]), node=found["node"], text=found[0])


class StepFailures:
    """The steps of one start of the script. Times are monotonic, of the batch host."""

    def __init__(self, script: str) -> None:
        self._tolerated = list(_tolerated_steps(script))
        self._steps: list[_Step] = []
        self._running: dict[int, _Step] = {}
        self._trained_unwrapped = False  # while no known step ran

    def started(self, pid: int, at: float, words: Sequence[str]) -> None:
        self._running[pid] = _Step(started=at, words=words)
        self._steps.append(self._running[pid])
        self._trained_unwrapped = False

    def ended(self, pid: int, at: float, code: int, *, interrupted: bool) -> None:
        step = self._running.pop(pid, None)
        if step is None:
            return
        step.ended = at
        if interrupted or code == 0:
            step.failure = None
        elif step.failure is None:
            signalled = _SHELL_SIGNAL < code < _SHELL_SIGNAL + signal.SIGRTMIN
            step.failure = StepFailure(code=_SHELL_SIGNAL - code if signalled else code)

    def excuse_earlier(self) -> None:
        """Training has begun, so the steps that are over were its preparation."""
        for step in self._steps:
            step.excused |= step.ended is not None and not step.trained

    def trains(self) -> None:
        """The output shows progress. With several steps running, it is not known which of them made it."""
        self.excuse_earlier()
        if len(self._running) == 1:
            next(iter(self._running.values())).trained = True
        self._trained_unwrapped = not self._running

    def reported(self, failure: StepFailure, at: float) -> None:
        """Take srun's own message about a task. Without a running step, the script has called srun by its path."""
        if not self._running:
            self._steps.append(_Step(started=at, ended=at, failure=failure, trained=self._trained_unwrapped))
        elif len(self._running) == 1:
            step = next(iter(self._running.values()))
            step.failure = step.failure or failure

    def crash(self, *, script_ended: bool) -> StepFailure | None:
        """The first failure that counts."""
        for place, step in enumerate(self._steps):
            if step.failure is None:
                continue
            # SIGTERM may come from the script, which only the end of the step tells.
            certain = step.trained and (step.ended is not None or step.failure.code != -signal.SIGTERM)
            if certain or (script_ended and self._counts(step, self._steps[place + 1 :])):
                return step.failure
        return None

    def _counts(self, step: _Step, later: Sequence[_Step]) -> bool:
        if step.excused or step.ended is None or any(words <= set(step.words) for words in self._tolerated):
            return False
        after = [other for other in later if other.started >= step.ended]
        around = [other for other in self._steps if other.started < step.ended < (other.ended or 0)]
        return step.ended - step.started >= sum(map(_duration, (*after, *around)))


def _duration(step: _Step) -> float:
    return step.ended - step.started if step.ended is not None and step.failure is None else 0.0


def _tolerated_steps(script: str) -> Iterator[set[str]]:
    """For each srun whose failure the script ignores or tests: the words that the shell passes on unchanged."""
    for line in script.replace("\\\n", " ").split("\n"):
        for found in () if line.lstrip().startswith("#") else _TOLERATED.finditer(line):
            lexer = shlex.shlex(found["before"] or found["tested"] or "", posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            words = set()
            try:
                for word in lexer:
                    if word[:1] in set("|<>&)"):
                        break
                    words.add(word)
            except ValueError:  # the quote continues on another line
                pass
            # A lone digit may be the descriptor of a redirection.
            if fixed := {word for word in words if not re.search(r"[$`*?~{]|^\d$", word)}:
                yield fixed
