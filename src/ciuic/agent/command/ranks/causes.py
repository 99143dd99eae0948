"""Which of the ranks that have ended is the cause, and which merely followed. Pure."""

import signal
from collections.abc import Iterable
from dataclasses import dataclass

from ciuic.states import ExitCode

WELL = frozenset({ExitCode.FINISHED, ExitCode.SAVED})
UNSAVED = -signal.SIGUSR1  # the exit code of a program that was ended because it could not save
CODE_WAIT_S = 1.5  # for a launcher to report an exit code; deepspeed polls once a second
_TERMINATED = frozenset({-signal.SIGTERM, 128 + signal.SIGTERM})
_ENDED_BY_OTHERS = frozenset({*_TERMINATED, -signal.SIGKILL, None})


@dataclass(frozen=True, kw_only=True)
class Ending:
    """A rank that is gone. `code` is None while nobody has told it.

    `hooked`: it would have reported any exit but a fatal signal. `finished`: it had completed its training.
    `signalled`: it was asked to save. `auxiliary`: it never trained, and ran beside a training that has finished.
    """

    pid: int
    at: float
    code: int | None
    hooked: bool = True
    finished: bool = False
    signalled: bool = False
    auxiliary: bool = False


@dataclass(frozen=True, kw_only=True)
class Settled:
    """What an ending counts as. `ordered`: a launcher or the agent ended it because of something else."""

    pid: int
    code: int
    ordered: bool = False


def settle(
    endings: Iterable[Ending], now: float, *, failed: bool, saving: bool, killed: bool
) -> list[Settled]:
    """The endings that can be judged now, the cause first. One that waits for its code holds back the later ones.

    `failed`: a failure is known already. `saving`: some rank saves. `killed`: the job or the agent ends all ranks.
    """
    found = []
    for item in sorted(endings, key=_cause_first):
        if (failed or killed) and item.code in _ENDED_BY_OTHERS:
            found.append(Settled(pid=item.pid, code=item.code or -signal.SIGKILL, ordered=True))
            continue
        if item.code is None and now - item.at < CODE_WAIT_S:
            break
        code = _code(item, saving=saving)
        failed = failed or code not in {*WELL, UNSAVED}
        found.append(Settled(pid=item.pid, code=code))
    return found


def _cause_first(item: Ending) -> tuple[float, bool, bool, bool]:
    """Of endings that were noticed together, a kill precedes the errors of the ranks that lost their peer.

    A failure precedes a success, which may be its fallback.
    """
    killed = item.code in {None, -signal.SIGKILL}
    return item.at, item.code in _TERMINATED, not killed, item.code == ExitCode.FINISHED


def _code(item: Ending, *, saving: bool) -> int:
    if item.auxiliary and item.code in _ENDED_BY_OTHERS:
        return ExitCode.FINISHED
    if saving and item.code in _TERMINATED:  # by a launcher that saw another rank exit with 75
        return UNSAVED
    if item.hooked:
        code = (ExitCode.FINISHED if item.finished else -signal.SIGKILL) if item.code is None else item.code
    else:  # the rank that failed first may have gone unseen, so its launcher has the last word
        code = ExitCode.FINISHED if item.code is None or item.code in _TERMINATED else item.code
    return ExitCode.SAVED if item.signalled and code == ExitCode.FINISHED else code


def wrapped_code(wrapper: int, rank: int | None) -> int:
    """The exit code of a worker whose wrapper may hide the code of the rank inside: by its last line, or as 128 + N."""
    if rank is None or rank in _TERMINATED:  # the wrapper may have ended it
        return wrapper
    return rank if wrapper in {ExitCode.FINISHED, 128 - rank} else wrapper
