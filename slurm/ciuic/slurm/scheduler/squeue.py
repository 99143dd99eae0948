"""Runs and parses squeue, scontrol and sacct. Only their text is read, because the JSON changes yearly."""

import os
import re
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ciuic.messages import Message
from ciuic.slurm.scheduler.job_states import Row, reason_of, state_of
from ciuic.states import JobState
from ciuic.system import hostlist
from ciuic.system.errors import located

TIMEOUT_S = 30.0  # a silent controller makes the clients wait about 10 s by themselves
_NOT_THERE = 127
_NO_CONFIG = re.compile("configuration source|SLURM_CONF|slurm.conf")
THROTTLED = re.compile("rate limit", re.IGNORECASE)
_SAID = 300  # of its last line, so many characters
_ENDED_BY_ITSELF = frozenset({JobState.ENDED_OK, JobState.ENDED_FAILED})
_SACCT = "JobID,State,ExitCode,NodeList,JobName"
_ENDED = "BF,CA,CD,DL,F,NF,OOM,PR,TO"  # sacct's letters for every state in which a job is over
# --all: also in hidden partitions. --verbose: the client says when the controller's rate limit makes it wait.
_LIST = ("squeue", "--me", "--all", "--verbose", "-h", "-t", "all", "-r", "-o", "%i|%T|%r|%N|%j|%k")
_ACCOUNTING_OFF = re.compile(r"accounting storage is disabled|sacct: not installed", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class Answer:
    """What a client said."""

    code: int
    out: str
    err: str


Ask = Callable[[Sequence[str]], Answer | None]


def client_environment() -> dict[str, str]:
    """This environment without the variables that change a client's output or send it to another cluster."""
    changing = ("SQUEUE_", "SACCT_", "SCANCEL_", "SINFO_", "SLURM_CLUSTERS", "SLURM_TIME_FORMAT")
    return {name: value for name, value in os.environ.items() if not name.startswith(changing)}


def ask(command: Sequence[str], timeout_s: float = TIMEOUT_S) -> Answer | None:
    """Run a client of Slurm; None when it did not answer in time. It is ended then."""
    clean = client_environment()
    try:
        done = subprocess.run(command, capture_output=True, timeout=timeout_s, env=clean, check=False)
    except FileNotFoundError:
        return Answer(code=_NOT_THERE, out="", err=f"{command[0]}: not installed")
    except subprocess.TimeoutExpired as late:
        said = (late.stderr or b"").decode(errors="replace").strip().rpartition("\n")[2]
        return Answer(code=1, out="", err=said) if THROTTLED.search(said) else None
    except OSError:
        return None
    return Answer(
        code=done.returncode,
        out=done.stdout.decode(errors="replace"),
        err=done.stderr.decode(errors="replace"),
    )


def list_jobs(ask: Ask = ask) -> list[Row] | None:
    """All jobs of this user that the controller remembers; None when it gave no reliable answer."""
    rows = jobs_or_reason(ask)
    return None if isinstance(rows, str) else rows


def jobs_or_reason(ask: Ask = ask) -> list[Row] | str:
    """The same; else why there is no reliable answer, as squeue says it."""
    answer = ask(_LIST)
    silent = Message("scheduler.no_response", tool="squeue")
    if answer is None:
        return silent
    if answer.code != 0:
        lines = [line.strip().removeprefix("squeue: ") for line in answer.err.splitlines() if line.strip()]
        if lines and THROTTLED.search(lines[-1]):
            return Message("interruptions.throttled")
        reason = located(silent, lines[-1][:_SAID]) if lines else silent
        unset = _NO_CONFIG.search(answer.err) and "SLURM_CONF" not in os.environ
        return Message("scheduler.slurm_conf_unset", reason=reason) if unset else reason
    return parse_squeue(answer.out)


def parse_squeue(text: str) -> list[Row]:
    """Rows of `%i|%T|%r|%N|%j|%k`; lines that are not such rows (banners) are left out. People's text comes last."""
    rows = []
    for line in text.splitlines():
        parts = line.strip().split("|", 5)
        if len(parts) == 6 and parts[0][:1].isdecimal():
            job_id, word, reason, nodes, name, comment = parts
            rows.append(
                Row(
                    job_id=job_id,
                    state=state_of(word, reason),
                    reason=reason_of(word, reason),
                    nodes=hostlist.expand(nodes),
                    name=name,
                    comment=comment,
                )
            )
    return rows


def ended_jobs(name: str, hours: int, ask: Ask = ask) -> list[tuple[Row, str]]:
    """Jobs of this name that ended in so many hours, each with the command line that handed it in; [] without accounting.

    Only accounting remembers a job that the controller has forgotten.
    """
    # By state and end: without states, jobs that never became eligible (held, then cancelled) are left out.
    period = ["-s", _ENDED, "-S", f"now-{hours}hours", "-E", "now+1hours"]
    fields = ["-o", "JobID,State,JobName,Comment,SubmitLine"]
    answer = ask(["sacct", "-X", "-n", "--parsable2", f"--name={name}", *period, *fields])
    if answer is None or answer.code != 0:
        return []
    found = []
    for line in answer.out.splitlines():
        parts = line.split("|", 4)
        if len(parts) == 5 and state_of(parts[1]).ended:
            job_id, word, job_name, comment, command = parts
            row = Row(job_id=job_id, state=state_of(word), reason=word, name=job_name, comment=comment)
            found.append((row, command))
    return found


def show_job(job_id: str, ask: Ask = ask) -> Row | None:
    """One job by its id, ended ones too as long as anybody remembers them; None when the controller does not answer.

    A job that the controller has forgotten is over; how it ended is accounting's to say. Where that is on and silent,
    or behind, the state is UNKNOWN: a person may have cancelled the job.
    """
    answer = ask(["scontrol", "--all", "-o", "show", "job", job_id])
    if answer is None:
        return None
    if answer.code == 0:
        return parse_scontrol(answer.out)
    if "invalid job id" not in answer.err.lower():
        return None
    return _remembered(job_id, ask)


def _remembered(job_id: str, ask: Ask) -> Row:
    command = ["sacct", "-X", "-n", "--parsable2", "-o", _SACCT, "-j", job_id]
    answer = ask(command)
    if answer is None or (answer.code != 0 and not _ACCOUNTING_OFF.search(answer.err)):
        said = (
            (answer.err.strip().splitlines() or [""])[-1][:200]
            if answer
            else Message("scheduler.no_response", tool="sacct")
        )
        return _unclear(job_id, Message("scheduler.accounting_unavailable", why=said))
    if answer.code != 0:
        return Row(job_id=job_id, state=JobState.GONE, reason=Message("scheduler.purged"))
    row = parse_sacct(answer.out)
    if row is None:
        reason = Message("scheduler.unknown_job")
        return Row(job_id=job_id, state=JobState.GONE, reason=reason)
    if not row.state.ended:
        return _unclear(job_id, Message("scheduler.accounting_stale", state=row.reason))
    return row


def _unclear(job_id: str, reason: str) -> Row:
    return Row(job_id=job_id, state=JobState.UNKNOWN, reason=reason)


def parse_scontrol(text: str) -> Row | None:
    """The job in one line of `scontrol -o show job`."""
    found: dict[str, str] = {}
    for name, value in re.findall(
        r"(?:^|\s)(JobId|JobState|Reason|ExitCode|JobName|NodeList|FailedNode|PreemptTime)=(\S*)", text
    ):
        found.setdefault(name, value)  # people's text comes later
    if "JobId" not in found or "JobState" not in found:
        return None
    word, reason = found["JobState"], found.get("Reason", "")
    state = state_of(word, reason)
    if state in _ENDED_BY_ITSELF and found.get("PreemptTime", "")[:1].isdecimal():
        # Before Slurm 24.05, a job that exits within its grace time keeps the state of its exit code.
        state, reason = JobState.ENDED_PREEMPTED, "Preempted"
    return Row(
        job_id=found["JobId"],
        state=state,
        reason=reason_of(word, reason),
        nodes=hostlist.expand(found.get("NodeList", "")),
        name=found.get("JobName", ""),
        exit=found.get("ExitCode", ""),
        failed_node=found.get("FailedNode", "").replace("(null)", ""),
    )


def parse_sacct(text: str) -> Row | None:
    """The job in the last line of `sacct -X -n --parsable2` with the fields that are asked for."""
    lines = [parts for line in text.splitlines() if len(parts := line.split("|", 4)) == 5]
    if not lines:
        return None
    job_id, word, code, nodes, name = lines[-1]
    return Row(
        job_id=job_id, state=state_of(word), reason=word, nodes=hostlist.expand(nodes), name=name, exit=code
    )
