"""sbatch's `--clusters`. The supervisor watches one queue, and would take a job in another for gone."""

from ciuic.config import Problem
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.slurm.limits.site import SLURM_S, local_cluster
from ciuic.slurm.scheduler.squeue import Ask
from ciuic.slurm.scheduler.timeouts import QueryDeadline

_OPTIONS = ("cluster", "clusters")


def cluster_problems(job: Job, ask: Ask | None = None) -> list[Problem]:
    """Unless the job names no cluster or the local one."""
    named = {key: job.sbatch[key] for key in _OPTIONS if key in job.sbatch and executor_of(job).scheduler}
    local = local_cluster(ask or QueryDeadline(SLURM_S)) if named else ""
    code = "sbatch.other_cluster" if local else "limits.cluster_unknown"
    return [
        Problem(where=f"job.sbatch.{key}", what=Message(code, name=name))
        for key, name in named.items()
        if not local or name.lower() != local.lower()
    ]
