"""Finds ranks without the hook, by the variables that their launchers give them."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic.config.launchers import launcher_of
from ciuic.config.sections.job import Job
from ciuic.system.process_tree import Process, Table, ancestors, arguments_of, descendants, environment_of
from ciuic_hook.shared.warm_protocol import HELPERS

_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish"})
_PER_NODE = frozenset({"torchrun", "accelerate", "deepspeed"})
_NEVER_RANKS = _PER_NODE | {"srun", "mpirun"}  # others, such as swift, train by themselves on one device
_PYTHON = re.compile(r"(?:python|pypy)[\d.]*t?(?: \(deleted\))?")


@dataclass(frozen=True, kw_only=True)
class _Family:
    """A change in one of `signs` from parent to child marks the start of a rank."""

    signs: tuple[str, ...]
    numbers: tuple[str, str, str]  # rank, local rank, world size


_FAMILIES = (
    _Family(
        signs=("RANK", "LOCAL_RANK", "TORCHELASTIC_RESTART_COUNT", "CROSS_RANK"),
        numbers=("RANK", "LOCAL_RANK", "WORLD_SIZE"),
    ),
    _Family(
        signs=("OMPI_COMM_WORLD_RANK",),
        numbers=("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_SIZE"),
    ),
    _Family(signs=("SLURM_STEP_ID",), numbers=("SLURM_PROCID", "SLURM_LOCALID", "SLURM_STEP_NUM_TASKS")),
    _Family(signs=("PMI_RANK",), numbers=("PMI_RANK", "MPI_LOCALRANKID", "PMI_SIZE")),
)


@dataclass(frozen=True, kw_only=True)
class Program:
    """What a process runs. `launcher`: its name, if it is one and never a rank. `launches`: it may be one."""

    environment: Mapping[str, str]
    arguments: Sequence[str] = ()
    python: bool = False
    shell: bool = False
    launcher: str = ""
    launches: bool = False


@dataclass(frozen=True, kw_only=True)
class Found:
    """A process that is a rank."""

    process: Process
    rank: int
    local_rank: int
    world_size: int


def program_of(process: Process) -> Program:
    if process.name in HELPERS:  # to the rank below it, a keeper is what a shell would be
        return Program(environment=environment_of(process.pid), shell=True)  # noqa: S604
    arguments = arguments_of(process.pid)
    try:
        executable = Path(f"/proc/{process.pid}/exe").readlink().name
    except OSError:
        executable = process.name
    python = bool(_PYTHON.fullmatch(executable))
    words = ["python", *arguments[1:]] if python else [process.name]
    launcher = launcher_of(Job.model_construct(command=words))
    return Program(
        environment=environment_of(process.pid),
        arguments=arguments,
        python=python,
        shell=executable in _SHELLS,
        launcher=launcher.name if launcher and launcher.name in _NEVER_RANKS else "",
        launches=launcher is not None,
    )


def find_ranks(
    table: Table, programs: Mapping[int, Program], given: Mapping[int, Mapping[str, str]]
) -> list[Found]:
    """The innermost processes that a launcher numbered. `given`: the environments of the agent's commands, by pid."""
    starts: dict[int, Found] = {}
    for process in table.values():
        parent = programs.get(process.parent)
        # An orphan, or a task of srun, is compared with a command.
        before = parent.environment if parent else given.get(process.pid) or next(iter(given.values()), {})
        if found := _numbered(process, programs[process.pid].environment, before):
            starts[process.pid] = found
    outer = {parent.pid for pid in starts for parent in ancestors(table, pid)}
    ranks = []
    for pid, found in starts.items():
        inside = [table[pid], *descendants(table, [pid])]
        if pid in outer or any(programs[process.pid].launcher for process in inside):
            continue
        main = main_process(table, programs, pid)
        if main is not None or not programs[pid].shell:
            ranks.append(replace(found, process=main or found.process))
    return sorted([*ranks, *_first_ranks(table, programs, ranks)], key=lambda found: found.rank)


def main_process(table: Table, programs: Mapping[int, Program], root: int) -> Process | None:
    """The Python process nearest to `root` that is no launcher; the newest of several, which is in the foreground."""
    inside = [table[root], *descendants(table, [root])] if root in table else []
    pythons = [item for item in inside if programs[item.pid].python and not programs[item.pid].launcher]
    return min(pythons, key=lambda item: (len(ancestors(table, item.pid)), -item.started), default=None)


def below_launcher(table: Table, programs: Mapping[int, Program], ranks: Sequence[Found]) -> bool:
    """Whether more than shells and wrappers stand between the agent and one of these."""
    above = (programs[parent.pid] for found in ranks for parent in ancestors(table, found.process.pid))
    return any(program.python or program.launcher for program in above)


def started_twice(table: Table, programs: Mapping[int, Program], commands: Collection[int]) -> str:
    """The launcher that several of these commands run; empty if there is none."""
    names = []
    for pid in commands:
        inside = [item.pid for item in descendants(table, [pid])] + ([pid] if pid in table else [])
        found = {programs[item].launcher for item in inside} & _PER_NODE
        names += sorted(found)[:1]
    return names[0] if len(names) > 1 else ""


def launcher_in_step(programs: Mapping[int, Program]) -> bool:
    """Whether a task of srun runs a launcher such as torchrun."""
    return any(one.launcher in _PER_NODE and "SLURM_STEP_ID" in one.environment for one in programs.values())


def numbered_twice(table: Table, ranks: Mapping[int, int], commands: Collection[int]) -> bool:
    """Whether two of these commands have started a rank of the same number. `ranks`: the numbers by pid."""
    owners: dict[int, set[int]] = {}
    for pid, rank in ranks.items():
        owners.setdefault(rank, set()).update(
            item.pid for item in ancestors(table, pid) if item.pid in commands
        )
    return any(len(found) > 1 for found in owners.values())


def _numbered(process: Process, now: Mapping[str, str], before: Mapping[str, str]) -> Found | None:
    for family in _FAMILIES:
        if all(now.get(name, before.get(name)) == before.get(name) for name in family.signs):
            continue
        rank, local, world = (
            int(text) if (text := now.get(name, "")).isdecimal() else None for name in family.numbers
        )
        if (number := local if rank is None else rank) is not None:
            return Found(process=process, rank=number, local_rank=local or 0, world_size=world or 0)
    return None


def _first_ranks(table: Table, programs: Mapping[int, Program], ranks: Sequence[Found]) -> list[Found]:
    """Lightning's rank 0 starts its own program again for each further rank, and has no rank variables itself."""
    if any(found.local_rank == 0 for found in ranks):
        return []
    for found in ranks:
        parent = programs.get(found.process.parent)
        if parent is not None and parent.python and not parent.launcher:
            process = table[found.process.parent]
            return [replace(found, process=process, rank=max(0, found.rank - found.local_rank), local_rank=0)]
    return []
