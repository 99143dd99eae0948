"""Normalize exit codes and signals, and map them to failure signatures. Pure."""

import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass

from ciuic.formats.log_formats import launchers
from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import Catalogue, Entry
from ciuic.supervisor.diagnose.findings import Event
from ciuic.supervisor.diagnose.timestamps import Stamp, find_stamp

_WORDS = launchers.SIGNALS | {
    "abort": signal.SIGABRT,
    "已杀死": signal.SIGKILL,
    "已放弃": signal.SIGABRT,
    "段错误": signal.SIGSEGV,
    "总线错误": signal.SIGBUS,
}
# Signals that a launcher sends to the others once one has failed.
_PASSED_ON = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGPIPE, signal.SIGCONT})
_OUTSIDE = frozenset({signal.SIGKILL, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGQUIT})
# A launcher that exits with its child's negative code leaves 256 minus the signal.
_NEGATED = frozenset({signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGTERM})

# Tables of launchers name the process in the rows above its exit code.
_WHO = re.compile(
    launchers.TORCHRUN_RANK
    + r"|Process name: \[\[\d+,\d+\],(?P<of_openmpi>\d+)\]|= +RANK (?P<of_hydra>\d+) PID"
)
_HOST = re.compile(r"\bhost +: *(\S+)|RUNNING AT (\S+)")
_WHEN = re.compile(r"\btime +: *(\S+)")
_NOT_FOUND = 127
_ROWS = 4
_BANNER_LINES = 10


@dataclass(frozen=True, kw_only=True)
class ExitedProcess:
    """The process of an exit record, as the rows above say; `first`: its launcher calls it the root cause."""

    rank: int | None
    local: int | None
    host: str
    first: bool
    when: Stamp | None


def who_ended(before: str) -> ExitedProcess:
    """Read the rows that stand before an exit code."""
    rows = "\n".join(before.splitlines()[-_ROWS:])
    who = next(iter(_WHO.finditer(rows)), None)
    host = _HOST.search(rows)
    ranks = () if who is None else (who["rank"], who["of_openmpi"], who["of_hydra"])
    return ExitedProcess(
        rank=next((int(rank) for rank in ranks if rank), None),
        local=int(who["local"]) if who and who["local"] else None,
        host=next((name for name in host.groups() if name), "") if host else "",
        first=launchers.TORCHRUN_ROOT_CAUSE in before[-500:],
        when=find_stamp(when[1]) if (when := _WHEN.search(rows)) else None,
    )


def exit_code(found: Mapping[str, str | None]) -> int:
    """The code, negative for a signal however it was written."""
    if word := (found.get("signal") or "").strip().lower():
        if word.isdecimal():
            return -int(word)
        if word.startswith("sig") and word.upper() in signal.Signals.__members__:
            return -signal.Signals[word.upper()]
        return -_WORDS.get(word, 0)
    code = int(found["code"] or 0)
    if code >> 28 == 0xC:  # Windows reports a crash as an NTSTATUS error
        return code - 2**32
    if 256 - code in _NEGATED:
        return code - 256
    return 128 - code if 128 < code < 128 + 65 else code


def entry_of_exit(catalogue: Catalogue, entry: Entry, code: int) -> Entry:
    """What an exit with this code means: the record's own entry only where the code says no more."""
    if code == 0 or -code in _PASSED_ON:
        return catalogue.named("exit-passed-on")
    if code == -signal.SIGABRT:
        return catalogue.named("exit-aborted")
    if code == _NOT_FOUND and entry.cause is Cause.UNEXPLAINED:
        return catalogue.named("exit-not-found")
    if -code in _OUTSIDE:
        return catalogue.named("exit-killed")
    return catalogue.named("exit-crashed") if code < 0 else entry


def names_signal_of(event: Event, record: Event) -> bool:
    """Whether this line says that an earlier "exit code" was a signal: MPICH prints both as the same number."""
    same = record.entry.name == "mpi-process-ended" and -(event.code or 0) == record.code
    return same and "EXIT STRING" in event.text and event.line - record.line <= _BANNER_LINES


def number_of(text: str | None) -> int | None:
    """The number, None where there is none or several ("0-3,7")."""
    return int(text) if text is not None and re.fullmatch(r"\d+", text.strip()) else None
