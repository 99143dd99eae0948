"""Start the workers of this node in one generation."""

import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ciuic.agent.network import Link
from ciuic.agent.workers.environment import Placement, worker_environment
from ciuic.agent.workers.group import WorkerGroup
from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.agent.workers.worker import new_worker
from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.protocol.control import Control, Go
from ciuic.messages import Message
from ciuic.node.affinity import beside_gpus, of_workers, parsed
from ciuic.node.threads import cpu_quota, thread_counts

_BACKLOG = 4096


@dataclass(frozen=True, kw_only=True)
class Launch:
    """Everything that the workers of one generation are started with.

    `cpus` and `threads`: by local rank, () leaves them alone.
    """

    go: Go
    control: Control | None
    run_dir: Path
    node: str
    ranks_per_node: int
    pages: Path
    link: Link
    log: NodeLog
    cpus: tuple[str, ...] = ()
    threads: tuple[int, ...] = ()


def cpus_of(config: RunConfig, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Where each worker of this node is to run; () where that is nobody's business: no GPUs, or [node] says so."""
    if not config.node.bind_cpus or not config.job.gpus_per_node or config.job.launch_mode != "rank":
        return ()
    beside = beside_gpus(Path("/sys"))
    return of_workers(beside, environment, config.job.ranks_per_node, os.sched_getaffinity(0))


def threads_of(config: RunConfig, environment: Mapping[str, str], cpus: Sequence[str]) -> tuple[int, ...]:
    """OMP_NUM_THREADS of each worker: its share of the job's CPUs. `environment`: the agent's; `cpus`: `cpus_of`.

    () if the user has set it, and without GPUs, where the number of threads would change the results.
    """
    job = config.job
    if (
        not job.gpus_per_node
        or job.launch_mode != "rank"
        or "OMP_NUM_THREADS" in {*environment, *job.environment}
    ):
        return ()
    allowed = os.sched_getaffinity(0)
    own = [parsed(bound) or allowed for bound in cpus or [""] * job.ranks_per_node]
    agents = job.nodes if executor_of(job).one_machine else 1
    # Where Slurm does not bind tasks, the affinity includes the CPUs of other jobs.
    granted = job.cpus_per_node * agents or int(environment.get("SLURM_CPUS_ON_NODE") or len(allowed))
    return thread_counts(own, limit=min(granted, cpu_quota()), agents=agents)


def told_of(cpus: Sequence[str]) -> str:
    """Where the workers are kept, as a sentence; also when they are not."""
    if any(cpus):
        return Message("agent.pinned", cpus=" ".join(one or "(all)" for one in cpus))
    return Message("agent.not_pinned")


def start_workers(group: WorkerGroup, launch: Launch, listener: socket.socket | None, now: float) -> None:
    """Start the built-in trainer's ranks. Rank 0 takes over the listening socket."""
    if listener is not None and launch.go.members[0] == launch.node:
        listener.listen(_BACKLOG)
    for local_rank in range(launch.ranks_per_node):
        place = place_of(launch, local_rank)
        output = WorkerOutput(launch.log, launch.go.generation, place.rank)
        worker = new_worker(Path(place.page), output, rank=place.rank, local_rank=local_rank, now=now)
        environment = worker_environment(group.environment, place, launch.control, launch.link)
        master = listener.fileno() if listener is not None and place.rank == 0 else None
        group.start(worker, environment, master=master)
    if listener is not None:
        listener.close()  # the worker's copy lives: it must close with rank 0, not with us


def place_of(launch: Launch, local_rank: int) -> Placement:
    return Placement(
        run_dir=str(launch.run_dir),
        attempt=launch.go.attempt,
        generation=launch.go.generation,
        node=launch.node,
        node_rank=launch.go.members.index(launch.node),
        nodes=len(launch.go.members),
        local_rank=local_rank,
        local_world=launch.ranks_per_node,
        master=launch.go.master,
        port=launch.go.port,
        page=str(launch.pages / f"{launch.node}-{local_rank}"),
        cpus=launch.cpus[local_rank] if launch.cpus else "",
        threads=launch.threads[local_rank] if launch.threads else 0,
    )
