"""The least that a job asks of Slurm, read from its sbatch options. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass

from ciuic.config.memory.capacity import HOST_OPTIONS
from ciuic.config.memory.request import bytes_per_node, size_bytes
from ciuic.config.recipe.values import coerce
from ciuic.config.sections.job import Job
from ciuic.slurm.sbatch.options import values
from ciuic.slurm.sbatch.request import Attempt, command_options, script_options
from ciuic.slurm.sbatch.resources import job_settings
from ciuic.slurm.sbatch.stored import Submission

_CPU_OPTIONS = ("cpus-per-task", "cpus-per-gpu", "mincpus")


@dataclass(frozen=True, kw_only=True)
class Demand:
    """Lower bounds, without spares; 0 where the options leave it to Slurm.

    `cpus`, `memory` (MiB) and `gpus` are per node; `all_cpus` and `all_gpus` are totals that options give directly.
    """

    options: Mapping[str, str]
    nodes: int
    minutes: int
    cpus: int
    memory: int
    gpus: int
    all_cpus: int
    all_gpus: int

    def option(self, name: str) -> str:
        return self.options.get(name, "")

    @property
    def names_cpus(self) -> bool:
        return any(name in self.options for name in (*_CPU_OPTIONS, "exclusive"))

    @property
    def names_memory(self) -> bool:
        return any(name in self.options for name in HOST_OPTIONS)

    def per_node(self) -> dict[str, int]:
        """By Slurm's names of trackable resources."""
        return {"cpu": self.cpus, "mem": self.memory, "gres/gpu": self.gpus}

    def in_all(self, nodes: int) -> dict[str, int]:
        """The same for the whole job, if it gets this many nodes."""
        return {
            "node": nodes,
            "cpu": max(self.cpus * nodes, self.all_cpus),
            "mem": self.memory * nodes,
            "gres/gpu": max(self.gpus * nodes, self.all_gpus),
        }


def demand_of(job: Job, submission: Submission | None = None) -> Demand:
    """`submission`: of a job that is a user's sbatch script."""
    if submission is not None:
        return _from_options(values(script_options(submission, job, Attempt(tag=""))))
    if job.launch_mode != "once":  # one task on each node: the agent
        job = job.model_copy(update={"ranks_per_node": 1})
    return _from_options(
        values(command_options(job, Attempt(tag=""), name="", output="", directory="", export=""))
    )


def minutes_of(text: str) -> int:
    """A time in Slurm's notation; 0 if there is none, or no limit."""
    value = coerce(text, int, "job.time_limit_min") if text[:1].isdecimal() else 0
    return value if isinstance(value, int) else 0


def amount_of(text: str) -> int:
    """A count, or a size in MiB; 0 if it is neither."""
    return size_bytes(text) >> 20


def _from_options(options: Mapping[str, str]) -> Demand:
    def number(name: str) -> int:
        return amount_of(options.get(name, ""))

    derived = job_settings(options, lambda _: "")
    gpus, per_task = derived["gpus_per_node"], number("cpus-per-task") or 1
    # With --ntasks, --ntasks-per-node is only a maximum; with --overcommit, tasks share CPUs.
    tasks = (0 if "ntasks" in options else number("ntasks-per-node")) or 1
    shared = "overcommit" in options
    cpus = 1 if shared else max(tasks * per_task, number("cpus-per-gpu") * gpus, number("mincpus"))
    return Demand(
        options=options,
        nodes=derived["nodes"],
        minutes=minutes_of(options.get("time-min") or options.get("time", "")),
        cpus=cpus,
        memory=bytes_per_node(options, cpus=cpus, gpus=gpus) >> 20,
        gpus=gpus,
        all_cpus=0 if shared else number("ntasks") * per_task,
        all_gpus=amount_of(options.get("gpus", "").rpartition(":")[2]),
    )
