"""Decides whether a failed srun step is a crash of the training, without help from the start-up hook. Pure.

A step that was seen to train has crashed as soon as one of its tasks fails. So has a step of launchers that start no
rank after such a failure: they wait for that task at their rendezvous. Any other failed step is judged when the script
has exited with 0: it does not count if the script expects the failure (`srun ... || true`), ended the step itself, or
went on to train or to run longer steps. If the script has a fallback for a step, a later training excuses it too.
"""

import re
import shlex
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ciuic.formats.log_formats import launchers
from ciuic.slurm.sbatch.commands import has_fallback, scripts_in
from ciuic.states import ExitCode

_REPORT, _EXIT, _OOM = map(re.compile, (launchers.SRUN_TASK + ".+", launchers.SRUN_EXIT, launchers.SRUN_OOM))
_TOLERATED = re.compile(
    r"\bsrun\s(?P<before>[^\n]*?)\|\|\s*(?:true\b|:(?!\S)|:[;)])"
    r"|\b(?:if|while|until)\s+(?:!\s+)?srun\s(?P<tested>[^\n;]*)"
)
_SHELL_SIGNAL = 128
_RENDEZVOUS_S = 60.0  # an elastic torchrun waits 30 s for further nodes, and then starts without them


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
    reported_at: float | None = None
    awaits_ranks: bool = False
    stuck: bool = False
    trained: bool = False
    excused: bool = False
    has_fallback: bool = False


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
    """The srun steps of one start of the script, and their failures. Times are the batch host's, monotonic."""

    def __init__(self, script: str) -> None:
        self._script, self._tolerated = script, list(_tolerated_steps(script))
        self._steps: list[_Step] = []
        self._running: dict[int, _Step] = {}
        self._trained_unwrapped = False  # while no known step ran

    def started(self, pid: int, at: float, words: Sequence[str]) -> None:
        fallback = has_fallback(self._script, scripts_in(words))
        self._running[pid] = _Step(started=at, words=words, has_fallback=fallback)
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
            if step.failure is None:
                step.failure, step.reported_at = failure, at

    def observed(self, now: float, *, launcher: bool, ranks: bool) -> None:
        """`launcher`: a step runs one on this node. `ranks`: some rank runs on any node."""
        if len(self._running) == 1:
            step = next(iter(self._running.values()))
            step.awaits_ranks = not ranks and (launcher or step.awaits_ranks)
            overdue = step.reported_at is not None and now - step.reported_at > _RENDEZVOUS_S
            step.stuck = step.awaits_ranks and overdue and not self._is_tolerated(step)

    def crash(self, *, script_ended: bool) -> StepFailure | None:
        """The first failure that counts."""
        for place, step in enumerate(self._steps):
            if step.failure is None:
                continue
            # SIGTERM may come from the script, which only the end of the step tells.
            certain = step.trained and (step.ended is not None or step.failure.code != -signal.SIGTERM)
            later = self._steps[place + 1 :]
            if certain and step.has_fallback:
                certain = script_ended and not any(other.trained and not other.failure for other in later)
            elif script_ended:
                certain = certain or self._counts(step, later)
            if certain or step.stuck:
                return step.failure
        return None

    def _counts(self, step: _Step, later: Sequence[_Step]) -> bool:
        if step.excused or step.ended is None or self._is_tolerated(step):
            return False
        after = [other for other in later if other.started >= step.ended]
        around = [other for other in self._steps if other.started < step.ended < (other.ended or 0)]
        return step.ended - step.started >= sum(map(_duration, (*after, *around)))

    def _is_tolerated(self, step: _Step) -> bool:
        return any(words <= set(step.words) for words in self._tolerated)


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
