"""The variables with which platforms describe a job that starts one command on every node."""

from collections.abc import Mapping

_NODE_COUNTS = (
    "PET_NNODES",  # torchrun, Kubeflow
    "NNODES",  # LLaMA-Factory, ms-swift
    "MLP_WORKER_NUM",  # Volcengine
    "MA_NUM_HOSTS",  # Volcano on ModelArts
    "SKYPILOT_NUM_NODES",
)


def several_nodes(environment: Mapping[str, str]) -> str:
    """The assignment that says that this command is one of several; empty if none does."""
    # PAI-DLC counts nodes in WORLD_SIZE. Without RANK it may be a script's number of GPUs.
    for name in (*_NODE_COUNTS, *(["WORLD_SIZE"] if "RANK" in environment else [])):
        if (count := environment.get(name, "").partition(":")[0].strip()).isdecimal():
            return f"{name}={environment[name]}" if int(count) > 1 else ""
    return ""
