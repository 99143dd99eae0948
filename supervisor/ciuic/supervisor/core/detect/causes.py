"""The cause, the signature and the description of one worker's exit."""

import re
import signal
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache

from ciuic.formats.protocol.evidence import Frame
from ciuic.formats.protocol.exits import KERNEL_OOM
from ciuic.formats.protocol.training import LAUNCHER_DIED
from ciuic.messages import Message, join
from ciuic.states import Cause, ExitCode
from ciuic.supervisor.core.detect.stacks import place
from ciuic.supervisor.core.detect.worker_output import absent_ranks, missed_master
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.diagnose.catalogue import Entry, Retry, Tier, load
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.run_logs import end_lines

# What was raised, as the catalogue's reading gives it: the class, perhaps with its module, then the message.
_RAISED = re.compile(
    r"((?:\w+\.)*(?:[A-Z]\w*(?:Error|Exception|Interrupt|Exit|Warning|Failure)|timeout))(?::\s|\s*$)"
)
# What differs between ranks that suffer from the same: their numbers, times, process numbers.
_MOVING = re.compile(r"(?i:\b(rank[ :=]{0,2}))\d+|\b\d+[:.]\d[\d:.]*(?!\w)")
# The same lines end every error of pydantic, and of CUDA.
_BOILERPLATE = re.compile(
    r"For further information visit |For debugging consider |Compile with `TORCH_USE_|Search for `\w+Error"
    r"|kernel errors might be asynchronously|You may consider adding `ignore_mismatched_sizes"
    r"|ciuic: ending this process|^(?:rank \d+|the command) ended: "
    r"|torch/distributed/run\.py:\d+\](?: \*+$| Setting OMP_NUM_THREADS|\s*$)"
)
# A progress bar, which may be another rank's. A message may follow it on the same line.
_BAR = re.compile(r"^.*\d%\|[^|]*\| \S+ \[[^]]*\]")
_INVALID_FIELD = re.compile(r"(?m)^(\S.*)\n *(\S.*?) [\[(]type=")  # pydantic's
_NOT_LOADED = re.compile(r"ciuic: stopping before anything is overwritten: .* was not loaded")
# Up to the exception of the last traceback that a message quotes, as those of a DataLoader's worker and of Ray do.
_QUOTED = re.compile(r'(?ms).*^ *File "[^\n]*", line \d+.*?\n(?=[\w.]*[A-Z]\w*(?::|$))')
_FRAME = re.compile(r'  File "([^"\n]+\.py)", line (\d{1,9}), in ')
_CUT_BYTES = 900  # an exception of this size may have been shortened
_OUTSIDE = frozenset({"SIGKILL", "SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"})
# Exit codes with a fixed meaning: the failure catalogue's entry and the message.
KNOWN_EXITS = {
    ExitCode.CONFIG: ("ciuic-config", "detect.exit_config"),
    ExitCode.REFUSED: ("ciuic-refused-checkpoint", "detect.exit_refused"),
    ExitCode.NUMERICS: ("ciuic-numerics", "detect.exit_numerics"),
}
# Causes that lie outside the program, unless their entry says that trying again is no use. Coming back at the same
# step proves nothing (rule 10).
_OF_THE_NODE = frozenset(
    {
        Cause.COMM_TIMEOUT,
        Cause.COMM_PEER,
        Cause.RENDEZVOUS,
        Cause.PORT,
        Cause.NETWORK,
        Cause.GPU_HARDWARE,
        Cause.GPU_ERROR,
        Cause.FILESYSTEM,
        Cause.NODE_FAILURE,
        Cause.PREEMPTED,
        Cause.TIME_LIMIT,
        Cause.LAUNCH,
        Cause.CANCELLED,
    }
)


@dataclass(frozen=True, kw_only=True)
class End:
    """One worker's end, from its exit record or, sooner, from a beat. `age_s`: how long ago, where a beat tells.

    `unsaved`: it was asked to save and did not listen.
    """

    rank: int
    node: str
    code: int
    step: int
    phase: str
    recorded: bool
    ended_s: float = 0.0
    age_s: float | None = None
    exception_type: str = ""
    exception_text: str = ""
    lines: tuple[str, ...] = ()
    unsaved: bool = False
    stand_in: bool = False  # the command that starts the ranks; `rank` is its node's index
    step_known: bool = True


@dataclass(frozen=True, kw_only=True)
class Explained:
    """`what` completes "rank 3 on node-1 …". `signature` is "" for what can never be deterministic.

    `entry`: the catalogue's name for it. `victim`: it suffers from somebody else's failure. `accused`: ranks that
    the message names as the cause, where they are others than the one that ended.
    `missed_master`: it did not reach rank 0; whose fault that is, the others' words tell.
    """

    cause: Cause
    what: str
    signature: str
    entry: str = ""
    victim: bool = False
    accused: tuple[int, ...] = ()
    missed_master: bool = False


def explain(end: End) -> Explained:
    """Why this worker ended. The record's code first where it has a meaning, then what its words say."""
    return _explain(replace(end, node="", ended_s=0.0, age_s=None))


def explain_roughly(end: End) -> Explained:
    """The same but for numbers in the words: cheap for thousands of ranks that say the same of each other."""
    return _explain_roughly(replace(end, node="", ended_s=0.0, age_s=None))


@lru_cache(maxsize=20_000)
def _explain_roughly(end: End) -> Explained:
    alike = replace(
        end,
        rank=0,
        step=0,
        lines=tuple(_MOVING.sub(_same, line) for line in end.lines),
        exception_text=_MOVING.sub(_same, end.exception_text),
    )
    return explain(alike)


def _same(moving: re.Match[str]) -> str:
    return f"{moving[1]}0" if moving[1] else "00:00:00.0"


@lru_cache(maxsize=20_000)
def _explain(end: End) -> Explained:
    if end.code == ExitCode.REFUSED and any(map(_NOT_LOADED.search, end.lines)):
        return _explained(load().named("ciuic-not-loaded"), end, Message("detect.exit_not_loaded"))
    if end.code in KNOWN_EXITS:
        name, code = KNOWN_EXITS[ExitCode(end.code)]
        own = next((line for line in end.lines if line.startswith("ciuic: stopping ")), "")
        last = _last(end, own) or Message("phrase.exit_code", code=int(end.code))
        return _explained(load().named(name), end, join([Message(code), last], "colon"))
    if end.code == -signal.SIGKILL and end.exception_type == KERNEL_OOM:
        words = f"{Cause.HOST_OOM}|{end.phase}"
        what = join([_exit_status(end.code), one_line(end.exception_text)], "colon")
        return Explained(cause=Cause.HOST_OOM, what=what, signature=words, entry="kernel-oom-killer")
    if (died := end.exception_type == LAUNCHER_DIED) or (end.code < 0 and from_outside(end.code)):
        what = Message("waits.launcher_died", name=end.exception_text) if died else _exit_status(end.code)
        return Explained(cause=Cause.SIGNAL, what=what, signature="", entry="exit-killed")
    lines = end_lines(
        rank=end.rank,
        code=end.code,
        words=end.lines,
        exception=_own_words(end),
        where=f"step {end.step}, {end.phase}",
    )
    found = diagnose_lines(tuple(lines))
    if found.cause is Cause.NONE and end.code:  # such as 143. Only a pause has no cause, so nobody would act
        return Explained(cause=Cause.SIGNAL, what=_exit_status(end.code), signature="", entry="exit-killed")
    end = _with_own_words(end, found.text)
    by_code = found.cause in {Cause.UNEXPLAINED, Cause.SIGNAL} or found.entry.name == "exit-not-found"
    last = _last(end, "" if by_code else found.text)
    meeting = found.cause is Cause.RENDEZVOUS
    accused = absent_ranks(found.text) if meeting else ()
    explained = _explained(found.entry, end, join([_exit_status(end.code), last], "colon"))
    return replace(
        explained,
        accused=accused,
        victim=found.entry.tier is Tier.VICTIM and not accused,
        missed_master=meeting and missed_master(found.text),
    )


def cause_in(text: str) -> Cause:
    """The cause that an error's words name; UNEXPLAINED: none that we know."""
    lines = end_lines(rank=0, code=1, words=(), exception=text, where="a save")
    return diagnose_lines(tuple(lines)).cause


def _exit_status(code: int) -> str:
    if code < 0:
        return Message("detect.killed", signal=signal_name(code))
    return Message("detect.exited", code=int(code))


def from_outside(code: int) -> bool:
    """Whether this exit code is a signal that a process does not send to itself by a bug."""
    return code < 0 and signal_name(code) in _OUTSIDE


def signal_name(code: int) -> str:
    try:
        return signal.Signals(abs(code)).name
    except ValueError:
        return f"signal {abs(code)}"


def normalised(text: str) -> str:
    """The text without what changes from one time to the next: numbers, addresses, paths' random parts."""
    text = re.sub(r"0x[0-9a-fA-F]+", "0x#", text)
    text = re.sub(r"\b[0-9a-fA-F]{8,}\b", "#", text)
    return re.sub(r"\d+(?:\.\d+)*", "#", one_line(text, 200))


def _explained(entry: Entry, end: End, what: str) -> Explained:
    """A failure of the program: cause, kind of exception, place and last line say whether it is the same again."""
    kind = end.exception_type or (signal_name(end.code) if end.code < 0 else f"exit {end.code}")
    words = "|".join((entry.cause, kind, normalised(_gist(end.exception_text))))
    # Coming back at the same place proves that trying again is useless, but not of what the machine may have caused.
    proves = entry.cause not in _OF_THE_NODE or entry.retry is Retry.NO
    signature = words if proves else ""
    return Explained(cause=entry.cause, what=what, signature=signature, entry=entry.name)


def _with_own_words(end: End, text: str) -> End:
    """An exception that is not in the page, or has lost its beginning there, is taken from what was printed."""
    whole = end.exception_type and len(end.exception_text.encode(errors="replace")) < _CUT_BYTES
    found = None if whole else _RAISED.match(text)
    if found is None:
        return end
    return replace(end, exception_type=found[1].rpartition(".")[2], exception_text=text)


def _own_words(end: End) -> str:
    """The exception as Python prints it. Its text may begin with its type already."""
    if not end.exception_type or end.exception_text.startswith(end.exception_type):
        return end.exception_text if end.exception_type else ""
    return f"{end.exception_type}: {end.exception_text.lstrip()}"


def _last(end: End, said: str = "") -> str:
    """The line of the exception that names the fault, else the decisive line, else the last of the output."""
    if end.exception_type:
        text = _gist(_opening(end.exception_text))
        if end.exception_type not in text:
            text = f"{end.exception_type}: {text}" if text else end.exception_type
        return Message("detect.raised", text=one_line(text), type=end.exception_type, where=_raised_at(end))
    return one_line(said or _BAR.sub("", "".join(telling(end.lines)[-1:])))


def _raised_at(end: End) -> str:
    """`train.py:12`, the innermost place in the program's own code that its traceback shows."""
    found = _FRAME.findall("\n".join([*end.lines, end.exception_text]))
    return place([Frame(file=file, line=int(line), name="") for file, line in reversed(found)])[1]


def _opening(text: str) -> str:
    """The first line of the innermost exception, with those that a colon announces. Invalid fields stay whole."""
    if _INVALID_FIELD.search(text):
        return text
    quoted = _QUOTED.match(text)
    lines = telling(re.findall(r"(?m)^.*\w.*", text[quoted.end() if quoted else 0 :]))
    count = next((index for index, line in enumerate(lines, 1) if not line.rstrip().endswith(":")), None)
    return " ".join(lines[:count])


def _gist(text: str) -> str:
    """An exception's invalid fields, else its last line that says something."""
    fields = [f"{name}: {problem}" for name, problem in _INVALID_FIELD.findall(text)]
    return "; ".join(fields or telling(text.split("\n"))[-1:])


def telling(lines: Iterable[str]) -> list[str]:
    return [line for line in lines if line.strip() and not _BOILERPLATE.search(line)]
