"""The time limit of a job that does not give one, and the CPUs of one that has no recipe either."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from pydantic import ValidationError

from ciuic.config.executors import executor_named
from ciuic.config.launchers import Launcher, launcher_of
from ciuic.config.recipe.values import coerce
from ciuic.config.sections.job import Job
from ciuic.slurm.limits.demand import demand_of
from ciuic.slurm.limits.review import longest_minutes
from ciuic.slurm.limits.site import SLURM_S, installed_gpus, read_site
from ciuic.slurm.scheduler.squeue import Ask
from ciuic.slurm.scheduler.timeouts import QueryDeadline

_CPUS_PER_GPU = 8  # a rank and its data loader workers
_CPU_OPTIONS = frozenset({"cpus-per-task", "cpus-per-gpu", "mincpus"})


def with_defaults(settings: Mapping[str, Any], ask: Ask | None = None) -> dict[str, Any]:
    """The [job] table with what is missing. Invalid values are left for validation to report."""
    job: dict[str, Any] = coerce(settings, Job, "job")
    ask = ask or QueryDeadline(SLURM_S)
    if not executor_named(job.get("executor")).scheduler:
        job.setdefault("time_limit_min", _minutes("unlimited"))
    elif "cpus_per_node" not in job and not job.get("script"):
        job["cpus_per_node"] = _cpus(job, ask)
    return with_time_limit(job, ask)


def with_time_limit(job: Mapping[str, Any], ask: Ask) -> dict[str, Any]:
    """The [job] table with a time limit that its partition and QOS grant, and a signal that fits into it."""
    defaults, found = Job(), dict(job)
    if "time_limit_min" not in job:
        longest = 0
        with suppress(ValidationError):
            place = Job(**{key: job[key] for key in ("partition", "account", "qos") if key in job})
            longest = longest_minutes(read_site(ask), demand_of(place))
        found["time_limit_min"] = min(defaults.time_limit_min, longest or defaults.time_limit_min)
    if isinstance(limit := found["time_limit_min"], int):
        lead_s = max(10, min(defaults.signal_before_limit_s, limit * 60 // 4))
        found.setdefault("signal_before_limit_s", lead_s)
    return found


def launcher_in(job: Mapping[str, Any]) -> Launcher | None:
    """The launcher of a [job] table that is not validated yet."""
    try:
        return launcher_of(
            Job(**{key: job[key] for key in ("command", "workdir", "executor", "nodes") if key in job})
        )
    except ValidationError:
        return None


def _minutes(text: str) -> int:
    value = coerce(text, int, "job.time_limit_min")
    return value if isinstance(value, int) else 0


def _cpus(job: Mapping[str, Any], ask: Ask) -> int:
    """Slurm would give all ranks of a node one CPU together, since they are one task. 0 leaves it to the site."""
    gpus, ranks, options = job.get("gpus_per_node", 0), job.get("ranks_per_node", 1), job.get("sbatch", {})
    if not (isinstance(gpus, int) and isinstance(ranks, int) and isinstance(options, dict)):
        return 0
    launcher = launcher_in(job)
    ranks = max(ranks, launcher.ranks_per_node if launcher else 0)
    if _CPU_OPTIONS & {name.replace("_", "-") for name in options} or (gpus <= 0 and ranks <= 1):
        return 0
    partitions = read_site(ask).partitions_named(str(job.get("partition", "")))
    if gpus and any("DefCpuPerGPU" in partition.get("JobDefaults", "") for partition in partitions):
        return 0
    names = ",".join(partition.get("PartitionName", "") for partition in partitions)
    answer = (
        ask(["sinfo", "--all", "--noheader", "--exact", f"--partition={names}", "--format=%c|%G"])
        if names
        else None
    )
    shares = []
    for cpus, gres in re.findall(r"(?m)^(\d+)\+?\|(.*)$", answer.out if answer else ""):
        installed = installed_gpus(gres)
        if installed >= gpus:
            shares.append(int(cpus) * gpus // installed if gpus else int(cpus))
    return min([gpus * _CPUS_PER_GPU or ranks, *shares]) if shares else ranks
