"""The GPUs of a local run: those that the submitting shell names in CUDA_VISIBLE_DEVICES."""

from collections.abc import Mapping
from itertools import takewhile

from ciuic.config import Problem
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message

_VISIBLE = "CUDA_VISIBLE_DEVICES"
_ORDER = "CUDA_DEVICE_ORDER"  # decides which GPU a number means


def gpu_variables(job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that select the same GPUs in every attempt; {} for a Slurm job or a job without GPUs."""
    if executor_of(job).scheduler or not job.gpus_per_node:
        return {}
    found = {_ORDER: environment[_ORDER]} if _ORDER in environment else {}
    if _VISIBLE in environment:
        found[_VISIBLE] = ",".join(_names(environment[_VISIBLE])[: _needed(job)])
    return found


def gpu_problems(job: Job, environment: Mapping[str, str]) -> list[Problem]:
    """Refuse a local run that needs more GPUs than the shell allows: the others may be somebody else's."""
    selected = gpu_variables(job, environment).get(_VISIBLE)
    if selected is None or _VISIBLE in job.environment:
        return []
    count, needed = len(_names(selected)), _needed(job)
    if count >= needed:
        return []
    what = Message("launch.too_few_visible_gpus", needed=needed, count=count, value=environment[_VISIBLE])
    return [Problem(where="job.gpus_per_node", what=what)]


def _needed(job: Job) -> int:
    return job.gpus_per_node * (job.nodes if executor_of(job).one_machine else 1)


def _names(value: str) -> list[str]:
    """Distinct numbers or UUIDs. As in CUDA, the list ends at the first invalid entry, such as -1."""
    entries = (entry.strip() for entry in value.split(","))
    valid = takewhile(lambda entry: entry.isdecimal() or entry.startswith(("GPU-", "MIG-")), entries)
    return list(dict.fromkeys(valid))
