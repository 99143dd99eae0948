"""The [job] settings that a script's options imply. They inform the supervisor; Slurm gets the options themselves."""

import re
from collections.abc import Callable, Mapping
from typing import Any

from ciuic.config.recipe.values import coerce
from ciuic.config.sections.job import Job
from ciuic.slurm.sbatch.request import SETTINGS
from ciuic.slurm.sbatch.warning_signal import parse_signal
from ciuic.system import hostlist

_MOST_RANKS, _MOST_GPUS = 32, 64
_LEAST_WARNING_S, _MOST_WARNING_S = 10, 65_000


def job_settings(given: Mapping[str, str], default_time: Callable[[str], str]) -> dict[str, Any]:
    """`default_time`: a partition's limit for jobs that name none. What the options leave open has its default."""
    defaults = Job()
    gpus = min(_MOST_GPUS, _gpus_per_node(given))
    limit = _minutes(given["time"] if "time" in given else default_time(given.get("partition", "")))
    warning = parse_signal(given.get("signal", ""))
    lead_s = max(min(defaults.signal_before_limit_s, limit * 60 // 4), warning.seconds if warning else 0)
    return {
        **{key: getattr(defaults, key) for key in SETTINGS},
        **{
            key: given[key]
            for key in ("partition", "account", "qos")
            if re.fullmatch(r"[A-Za-z0-9_.,:@/+=-]+", given.get(key, ""))
        },
        "nodes": least_nodes(given),
        "ranks_per_node": min(_number(given, "ntasks-per-node") or 1, gpus or _MOST_RANKS, _MOST_RANKS),
        "gpus_per_node": gpus,
        "time_limit_min": limit,
        **({"signal_before_limit_s": _bounded(lead_s, limit)} if warning else {}),
    }


def _bounded(lead_s: int, limit_min: int) -> int:
    return max(_LEAST_WARNING_S, min(lead_s, limit_min * 60 - 1, _MOST_WARNING_S))


def _minutes(text: str) -> int:
    """Slurm takes 0 as no limit. What is no time is left for sbatch to refuse."""
    value = coerce(text, int, "job.time_limit_min")
    return value if isinstance(value, int) and value > 0 else _minutes("unlimited")


def _number(given: Mapping[str, str], name: str) -> int:
    found = re.match(r"\d{1,6}", given.get(name, ""), re.ASCII)
    return int(found[0]) if found else 0


def least_nodes(given: Mapping[str, str]) -> int:
    tasks, per_node = _number(given, "ntasks"), _number(given, "ntasks-per-node")
    nodes = max(_number(given, "nodes"), len(set(hostlist.expand(given.get("nodelist", "")))))
    nodes = nodes or (-(-tasks // per_node) if per_node else 1)
    return max(1, min(nodes, tasks or nodes))


def _gpus_per_node(given: Mapping[str, str]) -> int:
    """The GPUs that every node is sure to have; 0 if Slurm may spread them."""
    if gres := [
        item for item in given.get("gres", "").split(",") if re.match(r"(?:gres[:/])?gpu(?::|$)", item)
    ]:
        return _count(",".join(gres))
    if "gpus-per-node" in given:
        return _count(given["gpus-per-node"])
    tasks = _number(given, "ntasks-per-node")
    if "gpus-per-task" in given and tasks and _number(given, "ntasks") in {0, tasks * least_nodes(given)}:
        return tasks * _count(given["gpus-per-task"])
    return _count(given["gpus"]) if "gpus" in given and given.get("nodes") == "1" else 0


def _count(text: str) -> int:
    """Of `gpu`, `gpu:4`, `a100:4` or a list of them."""
    counts = [item.rpartition(":")[2] for item in text.split(",") if item]
    return sum(int(count[:9]) if count.isdecimal() else 1 for count in counts)
