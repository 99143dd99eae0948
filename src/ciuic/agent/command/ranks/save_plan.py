"""Whom to signal for a save, how long to wait, and when to give up. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field

UNPROMISED_S = 120.0  # for a program that catches the signal, which does not prove that it will exit
STOPPED_S = 2.0  # a debugger stops a process for less


@dataclass(frozen=True, kw_only=True)
class Saver:
    """A live rank. `signalled_s`: seconds since it got the signal. `promised`: it exits once it has saved."""

    pid: int
    listens: bool
    promised: bool = False
    starting: bool = False
    stopped_s: float = 0.0
    signalled_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class SavePlan:
    """`over`: no further rank will save. `broken`: because one has died or is stopped."""

    signal: tuple[int, ...] = ()
    over: bool = False
    broken: bool = False


@dataclass(kw_only=True)
class SaveSignals:
    """What a save request has done to each process, by pid. The watch reads it to judge their exits."""

    signalled: dict[int, float] = field(default_factory=dict)  # when
    deaf: set[int] = field(default_factory=set)  # not expected to save
    exit_saved: set[int] = field(default_factory=set)  # signalled, and exit with 0 once they have saved

    def sent(self, pid: int, now: float, *, exits_with_zero: bool) -> None:
        self.signalled[pid] = now
        if exits_with_zero:
            self.exit_saved.add(pid)


def plan_save(savers: Sequence[Saver], *, failed: bool, peer_unsaved: bool) -> SavePlan:
    """`peer_unsaved`: another node has given up, so a rank here may wait for it for ever."""
    if failed or any(saver.stopped_s >= STOPPED_S for saver in savers):
        return SavePlan(over=True, broken=True)
    due = tuple(saver.pid for saver in savers if saver.listens and saver.signalled_s is None)
    waiting = (
        saver.starting
        if saver.signalled_s is None
        else (saver.promised and not peer_unsaved) or saver.signalled_s < UNPROMISED_S
        for saver in savers
    )
    return SavePlan(signal=due, over=not due and not any(waiting))
