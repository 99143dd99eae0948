"""What each value of `job.executor` can do. Code asks this instead of comparing names."""

from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    scheduler: bool = False
    """Slurm queues the job, grants its resources and signals it. Otherwise it trains where its command runs."""
    chooses_nodes: bool = False
    """A new job can avoid a faulty node."""
    one_machine: bool = False
    """All nodes share this machine's processes, locks, memory and GPUs."""
    nodes_join: bool = False
    """ciuic starts no node. Each one joins with its own command and environment, and may come late or be replaced."""


PLATFORM = "platform"
_EXECUTORS = {
    "slurm": Capabilities(scheduler=True, chooses_nodes=True),
    "local": Capabilities(one_machine=True),
    PLATFORM: Capabilities(nodes_join=True),
}


class _HasExecutor(Protocol):
    @property
    def executor(self) -> str: ...


def executor_of(job: _HasExecutor) -> Capabilities:
    return executor_named(job.executor)


def executor_named(name: object) -> Capabilities:
    """Also for a value that is not validated yet; an unknown one can do nothing."""
    return _EXECUTORS.get(str(name), Capabilities())
