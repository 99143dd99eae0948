"""The batch job of one attempt in `once` mode: its options, and the script that starts the agent. Pure."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ciuic.config.sections.job import Job
from ciuic.slurm.sbatch.header import directive
from ciuic.slurm.sbatch.options import Option, is_container_option, values
from ciuic.slurm.sbatch.shell import DETECT_GRACE
from ciuic.slurm.sbatch.stored import Submission
from ciuic.slurm.sbatch.warning_signal import parse_signal
from ciuic.system import hostlist

HIDDEN = "CIUIC_SCRIPT_"  # prefix of the job's variables that would break ciuic's own Python
ROLE = "CIUIC_AGENT_ROLE"  # "batch" for the agent in the batch step, "peer" for those that it starts
STDOUT, STDERR = 3, 4  # where the agent finds the job's output files
SETTINGS = (
    "nodes",
    "ranks_per_node",
    "cpus_per_node",
    "gpus_per_node",
    "time_limit_min",
    "partition",
    "account",
    "qos",
)

_OURS = frozenset({"comment", "exclude", "no-kill", "no-requeue", "requeue", "signal", "chdir"})
_UNTIL_STARTED = frozenset({"begin", "dependency", "hold"})
_GPU_REQUESTS = frozenset({"gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task"})


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """`continues`: an earlier job of the run has started. `exclude`: nodes that the supervisor blames."""

    tag: str
    continues: bool = False
    exclude: Sequence[str] = ()


def script_options(submission: Submission, job: Job, attempt: Attempt) -> list[Option]:
    """The user's options, changed only by `--set` and where supervision needs it."""
    given = values(submission.options)
    own = [item for item in submission.options if not (item.name in _OURS or is_container_option(item.name))]
    options = _with_settings(own, submission, job)
    if attempt.continues:
        options = [item for item in options if item.name not in {*_UNTIL_STARTED, "open-mode"}]
        options += [Option("open-mode", "append")]
        options += [Option("dependency", "singleton")] * ("singleton" in given.get("dependency", ""))
    exclude = [*hostlist.expand(given.get("exclude", "")), *job.excluded, *attempt.exclude]
    warning = parse_signal(given.get("signal", ""))
    reservation = "R" if warning and warning.overlaps_reservation else ""
    return [
        *_without_nodes(options, [*job.excluded, *attempt.exclude]),
        Option("chdir", job.workdir),
        Option("comment", f"{given.get('comment', '')} {attempt.tag}".lstrip()),
        *_supervised(job, exclude, reservation),
    ]


def command_options(
    job: Job, attempt: Attempt, *, name: str, output: str, directory: str, export: str
) -> list[Option]:
    """The options for a command that has no script."""
    exclude = [*job.excluded, *attempt.exclude]
    requested = (item for key in SETTINGS for item in _setting(job, key))
    return [
        Option("job-name", name),
        *_without_nodes([*requested, *_further(job)], exclude),
        Option("output", output),
        Option("open-mode", "append"),
        Option("chdir", directory),
        Option("export", export),
        Option("dependency", "singleton"),
        Option("comment", attempt.tag),
        *_supervised(job, exclude),
    ]


def batch_script(
    directives: Sequence[Option | str], agent: Sequence[str], log: str, variables: Mapping[str, str]
) -> str:
    """The script that sbatch gets. The agent replaces its shell, so it runs in the batch step with all it has.

    `log`: the folder for the agent's own errors. `variables`: set for the agent whatever `--export` says.
    """
    lines = [
        "#!/bin/bash",  # dash would drop exported functions, such as `module`
        *(item if isinstance(item, str) else directive(item) for item in directives),
        "",
        f'exec {STDOUT}>&1 {STDERR}>&2 >>{shlex.quote(log)}/"$SLURM_JOB_ID"_0_log.out 2>&1',
        "trap '' USR1  # until the agent handles it",
        DETECT_GRACE,
        f'for _name in "${{!PYTHON@}}"; do export "{HIDDEN}$_name=${{!_name}}"; unset "$_name"; done',
        *(f"export {name}={shlex.quote(value)}" for name, value in variables.items()),
        f"{ROLE}=batch exec {shlex.join(agent)}",
    ]
    return "\n".join(lines) + "\n"


def _setting(job: Job, key: str, tasks: int = 0) -> Iterator[Option]:
    """The option that requests what this setting says, if it says anything."""
    value = getattr(job, key)
    if key == "cpus_per_node" and value:
        yield Option("cpus-per-task", str(max(1, value // (tasks or job.ranks_per_node))))
    elif value:
        name = {"ranks_per_node": "ntasks-per-node", "time_limit_min": "time"}.get(key, key.replace("_", "-"))
        yield Option(name, str(value))


def _further(job: Job) -> list[Option]:
    return [
        Option(key.replace("_", "-"), value or None) for key, value in job.sbatch.items() if key != "exclude"
    ]


def _with_settings(options: list[Option], submission: Submission, job: Job) -> list[Option]:
    changed = [key for key in SETTINGS if getattr(job, key) != submission.derived.get(key)]
    per_node = values(options).get("ntasks-per-node", "")
    tasks = int(per_node[:9]) if per_node.isdecimal() and "ranks_per_node" not in changed else 0
    added = [*(item for key in changed for item in _setting(job, key, tasks)), *_further(job)]
    replaced = {item.name for item in added} | set(changed)
    if any(name.startswith("mem-per-") or name == "mem" for name in replaced):
        replaced |= {"mem", "mem-per-cpu", "mem-per-gpu"}
    if "ranks_per_node" in changed or ("nodes" in changed and per_node):
        replaced.add("ntasks")
    if "gpus_per_node" in changed:
        replaced |= _GPU_REQUESTS
        options = list(_without_gpus(options))
    return [*(item for item in options if item.name not in replaced), *added]


def _without_gpus(options: Sequence[Option]) -> Iterator[Option]:
    for item in options:
        if item.name != "gres":
            yield item
        elif others := [part for part in (item.value or "").split(",") if part.split(":")[0] != "gpu"]:
            yield Option("gres", ",".join(others))


def _without_nodes(options: list[Option], bad: Sequence[str]) -> list[Option]:
    """Slurm refuses a node that is both required and excluded; another one takes its place."""
    given = values(options)
    required = list(dict.fromkeys(hostlist.expand(given.get("nodelist", ""))))
    kept = [node for node in required if node not in bad]
    if kept == required:
        return options
    least = given.get("nodes", "").partition("-")[0]
    enough = least.isdecimal() and int(least[:9]) >= len(required)
    return [
        *(item for item in options if item.name != "nodelist"),
        *([] if enough else [Option("nodes", str(len(required)))]),
        *([Option("nodelist", ",".join(kept))] if kept else []),
    ]


def _supervised(job: Job, exclude: Sequence[str], signal_flags: str = "") -> list[Option]:
    """`B:` keeps the signal from the user's steps; the agent in the batch step passes it on to the other agents."""
    return [
        *([Option("exclude", ",".join(dict.fromkeys(exclude)))] if exclude else []),
        Option("signal", f"{signal_flags}B:USR1@{job.signal_before_limit_s}"),
        Option("no-requeue"),
        Option("no-kill"),
    ]
