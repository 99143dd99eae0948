"""The allocation that a command with `--follow` is called in, and what it means for the job's settings."""

import os
from collections.abc import Sequence

from ciuic.cli.options import echo
from ciuic.config import ConfigError, Problem, RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.slurm.submission.allocation import Allocation, _usable, obstacle, read_allocation
from ciuic.system.errors import warning

SETTING = "job.allocation"


def enclosing(overrides: Sequence[str]) -> Allocation | None:
    """None outside a running job, and where the user has set `job.allocation`.

    Raises:
        ConfigError: Slurm does not answer.
    """
    job_id = os.environ.get("SLURM_JOB_ID", "")
    if not job_id.isdecimal() or _is_set(overrides):
        return None
    try:
        found = read_allocation(job_id)
    except OSError as error:
        problem = Problem(where=SETTING, what=Message("allocation.unknown", job=job_id, why=error))
        raise ConfigError("--follow", [problem]) from error
    if found is None:
        echo(warning(Message("allocation.stale", job=job_id)), err=True)
    return found


def placed_in(config: RunConfig, allocation: Allocation | None) -> RunConfig:
    """The run as steps of this allocation. A command gets its GPUs, and a script all of its nodes.

    Raises:
        ConfigError: it does not fit.
    """
    job = config.job
    if allocation is None:
        return config
    update: dict[str, object] = {"allocation": allocation.job_id}
    if job.inherit_environment and not job.gpus_per_node:
        update["gpus_per_node"] = allocation.gpus_per_node
    if job.script and job.nodes < len(allocation.nodes):
        update["nodes"] = max(job.nodes, len(allocation.nodes) - job.spare_nodes)
    job = job.model_copy(update=update)
    if why := obstacle(allocation, job):
        raise ConfigError("--follow", [Problem(where=SETTING, what=why)])
    nodes = _usable(allocation, job.excluded)[: job.nodes + job.spare_nodes]
    echo(Message("allocation.used", job=allocation.job_id, nodes=",".join(nodes)), err=True)
    return config.model_copy(update={"job": job})


def for_resume(job: Job, overrides: Sequence[str], *, follow: bool) -> list[str]:
    """The setting that moves a run into the enclosing allocation, or out of one that cannot take it any more."""
    if not executor_of(job).scheduler or _is_set(overrides):
        return []
    wanted = job.allocation
    if follow and (allocation := enclosing(overrides)):
        wanted = allocation.job_id
    elif wanted and obstacle(read_allocation(wanted), job):
        wanted = ""
    return [] if wanted == job.allocation else [f'{SETTING}="{wanted}"']


def _is_set(overrides: Sequence[str]) -> bool:
    return any(item.partition("=")[0].strip() == SETTING for item in overrides)
