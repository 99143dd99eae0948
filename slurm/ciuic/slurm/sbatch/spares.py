"""Spare nodes for a command that starts its own steps: the request, and the job as the command sees it. Pure."""

import re
from collections.abc import Mapping, Sequence

from ciuic.messages import Message
from ciuic.slurm.sbatch.commands import calls, command_lines, starts_work_through_ssh
from ciuic.slurm.sbatch.options import Option, values
from ciuic.system import hostlist

MEMBERS = "CIUIC_JOB_MEMBERS"  # how many of the job's nodes the command has asked for
_TOTALS = ("ntasks", "gpus")
_REPLACED = frozenset({*_TOTALS, "nodes", "ntasks-per-node", "gpus-per-task"})
_ASKS_SLURM = re.compile(
    r"(?i)\bscontrol\b.{0,40}\bshow\s+job\b.{0,200}nodelist|\bsqueue\b.{0,200}(?:%\d*N\b|nodelist)"
)


def obstacle(given: Mapping[str, str], text: str) -> str:
    """Why this job cannot have spares; empty if it can. `text`: the script or the command."""
    nodes = _count(given.get("nodes", ""))
    if nodes < 2:
        return Message("sbatch.spares_need_nodes")
    for name, value in given.items():
        uneven = name in _REPLACED and (not _count(value) or (name in _TOTALS and _count(value) % nodes))
        if uneven or name in {"nodelist", "ntasks-per-gpu"}:
            return Message("sbatch.spares_option", option=f"--{name}={value}")
    programs = (
        path for path, _ in calls(text) if re.search(r"/srun$|\b(?:mpirun|mpiexec|horovodrun)$", path)
    )
    asks = (found[0].split()[0] for _, line in command_lines(text) if (found := _ASKS_SLURM.search(line)))
    bypass = next(programs, "") or next(asks, "") or "ssh" * starts_work_through_ssh(text)
    return Message("sbatch.spares_bypassed", program=bypass[-80:]) if bypass else ""


def with_spares(options: Sequence[Option], spares: int) -> tuple[list[Option], dict[str, str]]:
    """A request for a range of equal nodes, and the variables that sbatch would have set for the original one.

    With a number of tasks or a total of GPUs, Slurm would grant only one size of the range.
    """
    given = values(options)
    nodes = _count(given["nodes"])
    tasks = _count(given.get("ntasks", "")) // nodes or _count(given.get("ntasks-per-node", ""))
    added = [Option("nodes", f"{nodes}-{nodes + spares}")]
    if tasks > 1 and "overcommit" not in given:
        cpus = tasks * (_count(given.get("cpus-per-task", "")) or 1)
        added.append(Option("mincpus", str(max(cpus, _count(given.get("mincpus", ""))))))
    request = given.get("gpus") or given.get("gpus-per-task")
    if request and "gpus-per-node" not in given and "gpu" not in given.get("gres", ""):
        count = _count(request) // nodes if "gpus" in given else _count(request) * (tasks or 1)
        gpus = ":".join(["gpu", *request.split(":")[:-1], str(count)])
        added.append(Option("gres", ",".join(filter(None, [given.get("gres"), gpus]))))
    variables = {
        f"SLURM_{name.upper().replace('-', '_')}": given[name]
        for name in given
        if name in _REPLACED - {"nodes"}
    }
    if tasks:
        variables |= dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), str(tasks * nodes))
    dropped = _REPLACED | {item.name for item in added}
    return [*(item for item in options if item.name not in dropped), *added], variables | {
        MEMBERS: str(nodes)
    }


def without_spares(environment: Mapping[str, str], members: Sequence[str]) -> dict[str, str]:
    """The job's variables for these of its nodes, in Slurm's order."""
    nodes = hostlist.expand(environment["SLURM_JOB_NODELIST"])
    chosen = set(members)
    found = dict.fromkeys(
        ("SLURM_NODELIST", "SLURM_JOB_NODELIST"), ",".join(filter(chosen.__contains__, nodes))
    )
    found |= dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), str(len(chosen)))
    for name in ("SLURM_JOB_CPUS_PER_NODE", "SLURM_TASKS_PER_NODE"):
        runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", environment.get(name, ""))
        counts = [count for count, times in runs for _ in range(int(times or 1))]
        kept = [count for node, count in zip(nodes, counts, strict=False) if node in chosen]
        if name == "SLURM_TASKS_PER_NODE" and (tasks := _count(environment.get("SLURM_NTASKS", ""))):
            kept = [str(tasks // len(chosen))] * len(chosen)
        found[name] = f"{kept[0]}(x{len(kept)})" if len(set(kept)) == 1 else ",".join(kept)
    return found


def _count(text: str) -> int:
    """Of `4` or `a100:4`; 0 for a range, a list or nothing."""
    found = re.fullmatch(r"(?:[^:,]+:)?(\d{1,9})(?:-\1)?", text, re.ASCII)
    return int(found[1]) if found else 0
