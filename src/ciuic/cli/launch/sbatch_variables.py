"""sbatch's input variables, such as SBATCH_ACCOUNT, as settings of a recipe or command, so that every attempt has them."""

from collections.abc import Mapping
from typing import Any

from ciuic.config import Problem
from ciuic.config.executors import executor_named
from ciuic.config.memory.capacity import HOST_OPTIONS
from ciuic.config.sections.job import OWNED_BY_US
from ciuic.messages import Message
from ciuic.slurm.sbatch.options import effective

_SETTINGS = {"partition": "partition", "account": "account", "qos": "qos", "time": "time_limit_min"}
_COUNTS = {"gpus-per-node": "gpus_per_node", "cpus-per-task": "cpus_per_node"}
_ALTERNATIVES = (
    frozenset(HOST_OPTIONS),
    frozenset({"gres", "gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task"}),
    frozenset({"cpus-per-task", "cpus-per-gpu"}),
    frozenset({"cluster", "clusters"}),
)
_SAME_AS_OURS = frozenset({"no-requeue", "no-kill"})
_UNSUPPORTED = frozenset({"get-user-env", "input", "container"})


def apply_variables(job: dict[str, Any], environment: Mapping[str, str]) -> list[Problem]:
    """Fill in what a [job] table that is not validated yet leaves open. Returns a warning for each unused variable."""
    if not executor_named(job.get("executor")).scheduler or not isinstance(job.get("sbatch", {}), dict):
        return []
    given = {str(key).replace("_", "-"): value for key, value in job.get("sbatch", {}).items()}
    given |= {option: job[key] for option, key in (_SETTINGS | _COUNTS).items() if job.get(key)}
    found = ((name, item) for name, value in environment.items() for item in effective((), {name: value}, ()))
    unused = []
    for variable, option in sorted(found, key=lambda pair: pair[0]):
        name, value = option.name, option.value
        rivals = next((names for names in _ALTERNATIVES if name in names), frozenset({name})) & set(given)
        if value == "" or name in _SAME_AS_OURS:
            continue
        if name.replace("-", "_") in OWNED_BY_US or name in _UNSUPPORTED:
            unused.append(Problem(where=variable, what=Message("limits.variable_reserved")))
        elif rivals:
            if value is not None and str(given.get(name)) != value:
                what = Message("limits.variable_overridden", option=f"--{min(rivals)}")
                unused.append(Problem(where=variable, what=what))
        elif name in _SETTINGS:
            job[_SETTINGS[name]] = value
        else:
            job["sbatch"] = {**job.get("sbatch", {}), name: value or ""}
    return unused
