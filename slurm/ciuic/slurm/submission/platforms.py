"""Where a command stands in a job that starts it on every node: from a platform's variables or a launcher's options."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ciuic.config.launchers import Launcher
from ciuic.config.sections.run import CHECKPOINT_PATH_LABEL, WATCHDOG_LABEL


class Names(NamedTuple):
    rank: str
    nodes: str
    master: str  # or a list of hosts that begins with it
    port: str = ""


VARIABLES = {
    "torchrun, Kubeflow": Names("PET_NODE_RANK", "PET_NNODES", "PET_MASTER_ADDR", "PET_MASTER_PORT"),
    "LLaMA-Factory, ms-swift": Names("NODE_RANK", "NNODES", "MASTER_ADDR", "MASTER_PORT"),
    "Volcengine": Names("MLP_ROLE_INDEX", "MLP_WORKER_NUM", "MLP_WORKER_0_HOST", "MLP_WORKER_0_PORT"),
    "Volcano on ModelArts": Names("VC_TASK_INDEX", "MA_NUM_HOSTS", "VC_WORKER_HOSTS"),
    "Volcano": Names("VC_TASK_INDEX", "VC_{task}_NUM", "VC_{task}_HOSTS"),
    "SkyPilot": Names("SKYPILOT_NODE_RANK", "SKYPILOT_NUM_NODES", "SKYPILOT_NODE_IPS"),
    "PAI-DLC": Names("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    "Kubernetes Indexed Job": Names("JOB_COMPLETION_INDEX", "", ""),
}
LABELS = {"CIUIC_LABEL_WATCHDOG": WATCHDOG_LABEL, "CIUIC_LABEL_CHECKPOINT_PATH": CHECKPOINT_PATH_LABEL}
_OPTIONS = (
    Names("node_rank", "nnodes", "master_addr", "master_port"),  # torchrun
    Names("machine_rank", "num_machines", "main_process_ip", "main_process_port"),  # accelerate
    Names("node_rank", "num_nodes", "master_addr", "master_port"),  # deepspeed --no_ssh
)


@dataclass(frozen=True, kw_only=True)
class Position:
    """`source`: the variable or option that gives the number of nodes, with its value. `nodes` is 0 if that is invalid."""

    nodes: int = 1
    rank: int | None = None
    master: str = ""
    port: int = 0
    source: str = ""


def position(environment: Mapping[str, str], launcher: Launcher | None = None) -> Position:
    """The first row with a number of nodes decides. What it lacks comes from the others, in their order."""
    rows = [*_options(launcher), *_variables(environment)]
    source, first = next(((name, row) for name, row in rows if row.nodes), ("", Names("", "1", "")))
    ordered = [*(row for name, row in rows if name.startswith("-")), first, *(row for _, row in rows)]
    rank, _, hosts, port = (next(filter(None, values), "") for values in zip(*ordered, strict=True))
    # Nodes with a fixed rank can only fill an elastic range.
    nodes = first.nodes.split(":")[-1 if rank else 0]
    return Position(
        nodes=int(nodes) if nodes.isdecimal() else 0,
        rank=int(rank) if rank.isdecimal() else None,
        master=re.split(r"[\s,]", hosts)[0],
        port=int(port) if port.isdecimal() else 0,
        source=source and source + first.nodes,
    )


def label_overrides(environment: Mapping[str, str]) -> list[str]:
    """A pod's labels, as `--set` takes them. The downward API sets the variable of a missing label to ""."""
    values = {label: environment.get(name, "").strip() for name, label in LABELS.items()}
    return [f"metadata.labels.{label}={value}" for label, value in values.items() if value]


def _options(launcher: Launcher | None) -> Iterator[tuple[str, Names]]:
    """A call in a script may be in a branch that is not taken."""
    if launcher and not (launcher.script or launcher.spans_nodes):
        for names in _OPTIONS:
            values = (launcher.option(name) or "" for name in names)
            yield f"--{names.nodes} ", Names(*("" if "$" in value else value for value in values))
        if endpoint := re.fullmatch(r"([\w.-]+)(?::(\d+))?", launcher.option("rdzv_endpoint") or ""):
            yield "--rdzv_endpoint ", Names("", "", endpoint[1], endpoint[2] or "")


def _variables(environment: Mapping[str, str]) -> Iterator[tuple[str, Names]]:
    counts = (re.fullmatch(r"VC_(\w+)_NUM=([1-9]\d*)", "=".join(item)) for item in environment.items())
    tasks = {match[1]: int(match[2]) for match in counts if match}  # Volcano's, with their numbers of pods
    for pattern in VARIABLES.values():
        names = Names(*(name.format(task=min(tasks, default="WORKER")) for name in pattern))
        row = Names(*(environment.get(name, "").strip() for name in names))
        if names.rank == "VC_TASK_INDEX" and len(tasks) > 1:
            continue  # each task counts from 0
        if names.nodes == "WORLD_SIZE" and "GROUP_WORLD_SIZE" in environment:  # a rank of torchrun
            row = row._replace(rank=environment.get("GROUP_RANK", ""), nodes=environment["GROUP_WORLD_SIZE"])
            yield "GROUP_WORLD_SIZE=", row
        elif names.nodes != "WORLD_SIZE" or row.rank:  # without RANK it may be a script's number of GPUs
            yield f"{names.nodes}=", row
    if len(tasks) > 1:
        source = "+".join(f"VC_{task}_NUM" for task in sorted(tasks))
        yield f"{source}=", Names("", str(sum(tasks.values())), "")
