"""Jobs whose run directory was deleted. Nothing records them, so they are found in /proc and in Slurm's queue."""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ciuic.formats.layout import Root, RunDir
from ciuic.messages import Message, join
from ciuic.slurm.local_jobs import agents
from ciuic.slurm.location import run_arguments
from ciuic.slurm.scheduler import squeue, steps
from ciuic.slurm.scheduler.live_jobs import ASK_S
from ciuic.slurm.scheduler.queue import Job, LocalQueue, SlurmQueue
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.system.process_tree import environment_of

_TAG = re.compile(r"ciuic:([a-z0-9-]+):a(\d+)\Z")


@dataclass(frozen=True, kw_only=True)
class Orphan:
    """`job_id`: Slurm's, JOB.STEP in a user's allocation; "" for a local job."""

    run: RunDir
    attempt: int
    job_id: str = ""

    def end(self, *, force: bool) -> bool:
        """False if Slurm did not hear of it."""
        job = Job(run=self.run, attempt=self.attempt, job_id=self.job_id)
        if "." in self.job_id:
            return steps.cancel(self.run, self.attempt, QueryDeadline(ASK_S), force=force)
        return (SlurmQueue() if self.job_id else LocalQueue()).cancel(job, force=force)


def still_running(run: RunDir) -> str:
    """What happened, and the command that ends the job."""
    return join([Message("removal.job_runs", name=run.run_id), f"ciuic cancel {run_arguments(run)}"], "space")


def find_orphans(root: Root, *, slurm: bool, known: Sequence[Orphan] = ()) -> list[Orphan]:
    """Those of this root. `slurm`: whether to ask it too; while it is silent, its `known` jobs count as running."""
    found = list(_local(root))
    if slurm:
        ask = QueryDeadline(ASK_S)
        found += _in_slurm(root, ask)
        found += [item for item in known if item.job_id] if ask.silent else []
    return list(dict.fromkeys(found))


def _deleted(run: RunDir) -> bool:
    return not os.access(run.config, os.F_OK)


def _local(root: Root) -> Iterator[Orphan]:
    for pid, run, attempt in agents():
        local = environment_of(pid).get("SUBMITIT_EXECUTOR") == "local"
        if local and run.path.parent == root.path and _deleted(run):
            yield Orphan(run=run, attempt=attempt)


def _in_slurm(root: Root, ask: QueryDeadline) -> Iterator[Orphan]:
    """A tag names the run but not its root. A job's script has the whole path, and a step's name a digest of it."""
    for row in squeue.list_jobs(ask) or []:
        if row.state.alive and (tag := _TAG.search(row.comment)) and _deleted(run := root.run(tag[1])):
            script = ask(["scontrol", "write", "batch_script", row.job_id, "-"])
            if script and any(
                path in script.out for path in (str(run.path), shlex.quote(str(run.path))[1:-1])
            ):
                yield Orphan(run=run, attempt=int(tag[2]), job_id=row.job_id)
    for step in steps.list_steps(ask) or []:
        if tag := _TAG.match(step.name.rpartition(":")[0]):
            run, attempt = root.run(tag[1]), int(tag[2])
            if _deleted(run) and step.name == steps.step_name(run, attempt):
                yield Orphan(run=run, attempt=attempt, job_id=step.step_id)
