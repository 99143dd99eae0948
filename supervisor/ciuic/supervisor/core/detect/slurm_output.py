"""What Slurm itself wrote into the job's output about its end. Its exit codes say less than these lines."""

import re
from collections.abc import Iterable

from ciuic.formats.log_formats import launchers
from ciuic.states import Cause
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.verdict import Diagnosis

KEPT = 8
_TIME = r"\[\d{4}-\d\d-\d\dT[^\]\s]{8,30}\] "
# From Slurm 25.05 on, slurmstepd writes the time instead of its name. `srun --label` puts the task's number first.
_STEP_DAEMON = re.compile(rf"^ {{0,6}}(?:\d+: )?(?:{_TIME}(?=error: )|(?:{_TIME})?slurmstepd(?:-\S+)?: )")
# Lines of srun and Apptainer; a training program's own output is in the nodes' logs.
_SLURM = re.compile(
    r"^(?:\[[^\]]*\] )?(?:slurmstepd(?:-\S+)?|srun|slurmd|slurm): |^Error running slurm prolog|^FATAL: {3}"
)
# They say that something ended, or began.
_ROUTINE = re.compile(
    rf"^{launchers.SRUN_TASK}|^srun: (?:Terminating |launch/slurm: _step_signal)|^submitit INFO"
)
_CANCELLED = re.compile(r"\*\*\* (?:STEP|JOB) \S+ ON \S+ CANCELLED AT")
_TASK_ENDED = re.compile(launchers.SRUN_TASK)
_NO_REASON = frozenset({Cause.NONE, Cause.UNEXPLAINED, Cause.SIGNAL})  # that something ended, not why
# srun knows a node that it misses by its place in the job only.
_LOST = re.compile(r"Node failure on (\S+)")
_TASK_OOM = re.compile(launchers.SRUN_OOM)
_STEP_OOM = re.compile(r"error: Detected [1-9]\d* oom[-_]kill event")
_NUMBERED = re.compile(r"missing step on node (\d+)")


def slurms_own(lines: Iterable[str]) -> tuple[str, ...]:
    """The last few lines that Slurm wrote."""
    return tuple(one_line(line) for line in lines if _STEP_DAEMON.match(line) or _SLURM.match(line))[-KEPT:]


def last_output(lines: Iterable[str]) -> tuple[str, ...]:
    """The last few lines of a job's output, without srun's routine ones if there are others."""
    written = [line for line in lines if line.strip()]
    telling = [line for line in written if not _ROUTINE.match(line)] or written
    return tuple(one_line(line) for line in telling[-KEPT:])


def explain_job(lines: tuple[str, ...], answered: frozenset[str] = frozenset()) -> Diagnosis | None:
    """What these lines name as the cause, None when they name none.

    `answered`: nodes that the job has lost before, and gone on without: that they were lost ended nothing.
    """
    news = tuple(line for line in lines if not ((lost := _LOST.search(line)) and lost[1] in answered))
    found = diagnose_lines(tuple(_STEP_DAEMON.sub("slurmstepd: ", line) for line in _without_echoes(news)))
    return None if found.cause in _NO_REASON else found


def _without_echoes(lines: tuple[str, ...]) -> tuple[str, ...]:
    """Tasks that end after Slurm has cancelled their step, killed at last because they were slow, explain nothing."""
    first = next((place for place, line in enumerate(lines) if _CANCELLED.search(line)), len(lines))
    return (*lines[:first], *(line for line in lines[first:] if not _TASK_ENDED.match(line)))


def node_by_number(lines: tuple[str, ...], nodes: tuple[str, ...]) -> tuple[str, ...]:
    """The one of the job's nodes that srun gives by its number; () when it gives none."""
    found = next((match for line in lines if (match := _NUMBERED.search(line))), None)
    place = int(found[1]) if found else len(nodes)
    return nodes[place : place + 1]


def _out_of_memory(node: str, job_lines: Iterable[str], own_lines: Iterable[str]) -> str:
    """Slurm's line that says that memory ran out on this node. `own_lines`: the output of its agent's task."""
    named = (line for line in job_lines if (found := _TASK_OOM.match(line)) and found["node"] == node)
    return one_line(next(named, "") or next(filter(_STEP_OOM.search, own_lines), ""))
