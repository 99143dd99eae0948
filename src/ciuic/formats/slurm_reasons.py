"""Slurm's reason codes for a request that exceeds a limit, and the setting that each is about. Pure.

squeue prints them for a pending job, and sbatch when it refuses one. The names are those of Slurm's
`job_state_reason.c`; for an account, QOS or group that a partition excludes, squeue prints a sentence instead.
"""

import re

from ciuic.messages import Message

# Limits on one job, which waiting does not lift.
_NEVER = re.compile(
    r"Partition(?:NodeLimit|TimeLimit|Config)|BadConstraints|MaxMemPerLimit|Reservation(?:Invalid|Deleted)"
    r"|(?:Assoc|QOS)Max\w{1,30}Per(?:Job|Node)|QOSMin|(?:QOS|Association)TimeLimit|QOSResourceLimit"
    r"|Invalid(?:Account|QOS)|(?:Account|QOS)NotAllowed|permitted.to.use.this.partition",
    re.IGNORECASE,
)
_SIZE = r"(?:Cpu|Mem|Memory|Node|GRES|Billing|Unknown)"
# Limits on the sum of several running jobs. sbatch names one only if the request alone exceeds it.
_SHARED = re.compile(rf"(?:Assoc|QOS)Grp{_SIZE}(?:Limit)?\b|Max{_SIZE}Per(?:User|Account)", re.IGNORECASE)
_GROWS_WITH_NODES = re.compile(
    rf"Partition(?:NodeLimit|Config)|Max{_SIZE}(?:Minutes)?PerJob|Grp{_SIZE}|(?:QOS|Association)ResourceLimit",
    re.IGNORECASE,
)
_SUBJECTS = (
    ("QOSMin", "more"),
    ("Wall|TimeLimit|Minutes", "time"),
    ("Cpu", "cpus"),
    ("Mem", "memory"),
    ("GRES", "gpus"),
    ("NodeLimit|MaxNode|GrpNode", "nodes"),
    ("Reservation", "reservation"),
    ("InvalidAccount|AccountNotAllowed|account.not.permitted", "account"),
    ("InvalidQOS|QOSNotAllowed|QOS.not.permitted", "qos"),
    ("permitted", "partition"),
    ("BadConstraints", "constraints"),
)


def never_clears(reason: str) -> bool:
    """Whether a pending job with this reason cannot start as it was requested."""
    return _NEVER.search(reason) is not None


def exceeds_limit(error: str) -> bool:
    """Whether this error of sbatch names a limit that the request alone exceeds."""
    return never_clears(error) or _SHARED.search(error) is not None


def depends_on_size(reason: str) -> bool:
    """Whether a pending job with this reason might start with fewer nodes."""
    return bool(_GROWS_WITH_NODES.search(reason) or _SHARED.search(reason))


def is_provisional(reason: str) -> bool:
    """A new job has this reason for any limit of its partition, until the scheduler names the limit."""
    return "PartitionConfig" in reason


def subject_of(reason: str) -> str:
    """What the reason is about, as `remedy` and `setting_of` name it."""
    # Only the code counts: the sentences around it hold names that people chose.
    words = [word for word in re.findall(r"[A-Za-z]+", reason) if exceeds_limit(word)]
    text = words[0] if words else reason.partition("(")[0]
    return next((name for pattern, name in _SUBJECTS if re.search(pattern, text, re.IGNORECASE)), "size")


def remedy(subject: str) -> str:
    """What to change, naming the setting."""
    return Message(f"limits.change_{subject}")


def setting_of(subject: str) -> str:
    """An argument for `--set`."""
    return {
        "time": "job.time_limit_min=MINUTES",
        "nodes": "job.nodes=N",
        "cpus": "job.cpus_per_node=N",
        "memory": "job.sbatch.mem=SIZE",
        "gpus": "job.gpus_per_node=N",
        "reservation": "job.sbatch.reservation=NAME",
        "account": "job.account=NAME",
        "qos": "job.qos=NAME",
        "partition": "job.partition=NAME",
    }.get(subject, "job.KEY=VALUE")
