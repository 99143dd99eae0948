"""Reads the output that a launcher and its ranks share: whose line is whose, and what the launcher says of exits."""

import re
import signal
from collections import deque
from dataclasses import dataclass

from ciuic.agent.workers.output import KEPT_LINES
from ciuic.formats.log_formats import launchers

_PREFIX = re.compile(
    r"(?:\s*\d{1,6}: |\[[\w.-]{1,64}\]:)?\[rank(\d{1,6})\]:"
)  # also after srun's or tee's label
_REPORT = re.compile(rf"elastic.*(?:Sending process \d|{launchers.TORCHRUN_FAILED})|sigkill_handler\]")
_FAILED = re.compile(launchers.TORCHRUN_FAILED)
_SUMMARY_RANK = re.compile(launchers.TORCHRUN_RANK)
_SUMMARY_CODE = re.compile(launchers.TORCHRUN_EXIT)
_DEEPSPEED = re.compile(launchers.DEEPSPEED_EXIT)
_SIGNALS = {
    signal.strsignal(number): number
    for number in (
        signal.SIGKILL,
        signal.SIGSEGV,
        signal.SIGABRT,
        signal.SIGBUS,
        signal.SIGILL,
        signal.SIGFPE,
    )
}
_SHELL = re.compile(rf": line \d+: +(\d{{1,9}}) ({'|'.join(map(str, _SIGNALS))})")
_KEPT_CODES = 256


@dataclass(frozen=True, kw_only=True)
class Blame:
    """The failure for which a launcher gave up; None where it does not say."""

    code: int
    pid: int | None = None
    rank: int | None = None


class Transcript:
    """The last lines of each rank. `codes`: exit codes by pid, as launchers and shells print them."""

    def __init__(self) -> None:
        self.codes: dict[int, int] = {}
        self.blame: Blame | None = None
        self._lines: dict[int | None, deque[tuple[int, str]]] = {}
        self._count = 0
        self._in_report = self._in_root_cause = False
        self._rank: int | None = None

    def add(self, line: str) -> int | None:
        """Take one line. Returns the rank that its prefix names."""
        line = line[:2000]
        prefix = _PREFIX.match(line)
        rank = int(prefix[1]) if prefix else None
        if rank is None:
            self._read(line)
        if rank is not None or not self._in_report:
            self._count += 1
            self._lines.setdefault(rank, deque(maxlen=KEPT_LINES)).append((self._count, line))
        return rank

    def next_launch(self) -> None:
        """The program goes on after the failure that its launcher has reported."""
        self.blame, self._in_report = None, False

    def lines_of(self, rank: int | None) -> tuple[str, ...]:
        """The lines of this rank and those without a prefix, up to the launcher's report."""
        own = list(self._lines.get(rank, ())) if rank is not None else []
        shared = list(self._lines.get(None, ()))
        if any("Traceback (most recent call last)" in line or "Error" in line for _, line in own):
            shared = [item for item in shared if item[0] < own[0][0]]
        return tuple(line for _, line in sorted([*own, *shared]))[-KEPT_LINES:]

    def _read(self, line: str) -> None:
        self._in_report = self._in_report or bool(_REPORT.search(line))
        if found := _SHELL.search(line):
            self._keep(int(found[1]), -_SIGNALS[found[2]])
        if not self._in_report:
            return
        if (found := _FAILED.search(line)) and found["pid"]:
            self._keep(int(found["pid"]), int(found["code"]))
            self.blame = self.blame or Blame(code=int(found["code"]), pid=int(found["pid"]))
        elif found := _DEEPSPEED.search(line):
            self.blame = self.blame or Blame(code=int(found["code"]))
        elif launchers.TORCHRUN_ROOT_CAUSE in line:
            self._in_root_cause = True
        elif found := _SUMMARY_RANK.search(line):
            self._rank = int(found["rank"])
        elif (found := _SUMMARY_CODE.search(line)) and found["pid"]:
            pid, code = int(found["pid"]), int(found["code"])
            self._keep(pid, code)
            if self._in_root_cause and (self.blame is None or self.blame.pid == pid):
                self.blame = Blame(code=code, pid=pid, rank=self._rank)
            self._in_root_cause = False

    def _keep(self, pid: int, code: int) -> None:
        if len(self.codes) < _KEPT_CODES:
            self.codes[pid] = code


@dataclass(frozen=True)
class RankLines:
    """One rank's share of a transcript, in place of a pipe of its own."""

    transcript: Transcript
    rank: int

    @property
    def last_lines(self) -> tuple[str, ...]:
        return self.transcript.lines_of(self.rank)

    def drain(self) -> None:
        """The command's pipe is read by its owner."""

    def close(self) -> None:
        """Nothing is open."""
