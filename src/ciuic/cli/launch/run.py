"""`ciuic run`: supervise a command without a recipe."""

import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciuic.cli.launch.follow import Follow, Followed, MasterAddress, NodeRank, RunId
from ciuic.cli.launch.options import DryRun, Overrides, RootPath
from ciuic.cli.options import Executor, Lang, echo
from ciuic.config.executors import executor_named, executor_of
from ciuic.messages import Message
from ciuic.system.errors import located, warning

if TYPE_CHECKING:
    from ciuic.config import RunConfig
    from ciuic.config.sections.job import Job

_DESCRIPTOR = re.compile(r"(?:[\w.-]+=)?/(?:dev|proc/self)/fd/(?:[3-9]|\d\d+)")  # as a shell makes of `<(…)`
_SOURCE = "ciuic run"


def run(  # noqa: PLR0913 - each is an option of the command
    command: Annotated[
        list[str], typer.Argument(metavar="COMMAND", help="The program and its arguments, after `--`.")
    ],
    *,
    executor: Annotated[
        Executor | None, typer.Option(help="Default: slurm if sbatch is installed, else local.")
    ] = None,
    nodes: Annotated[int | None, typer.Option("--nodes", "-N", min=1, help="Default: 1.")] = None,
    gpus_per_node: Annotated[int | None, typer.Option(min=0, help="GPUs to request on each node.")] = None,
    ranks_per_node: Annotated[int | None, typer.Option(min=1, help="Default: one per requested GPU.")] = None,
    cpus_per_node: Annotated[
        int | None, typer.Option(min=0, help="Default: the GPUs' share of a node, at most 8 each.")
    ] = None,
    mem: Annotated[str, typer.Option(help="Memory per node, as for sbatch.")] = "",
    time: Annotated[
        str,
        typer.Option(
            "--time",
            "-t",
            help="Time limit of each job, as for sbatch. Default: 7 days or the partition's limit.",
        ),
    ] = "",
    partition: Annotated[str, typer.Option("--partition", "-p", help="Default: SBATCH_PARTITION.")] = "",
    account: Annotated[str, typer.Option("--account", "-A", help="Default: SBATCH_ACCOUNT.")] = "",
    qos: Annotated[str, typer.Option("--qos", "-q", help="Default: SBATCH_QOS.")] = "",
    name: Annotated[
        str, typer.Option("--name", "-J", help="First part of the run id. Default: the script's name.")
    ] = "",
    overrides: Overrides = None,
    root: RootPath = None,
    dry_run: DryRun = False,
    follow: Follow = False,
    run_id: RunId = None,
    node_rank: NodeRank = None,
    master_addr: MasterAddress = "",
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
) -> Followed | None:
    """Run a command under supervision.

    It starts in this directory and environment. The last line of the output is the run id.
    """
    from ciuic.cli.launch.command_warnings import require_script
    from ciuic.cli.launch.job_defaults import launcher_in
    from ciuic.cli.launch.nodes import joining, refuse_missing_nodes, settings_for, started_by_platform
    from ciuic.cli.launch.submission import submit_run
    from ciuic.config.recipe.names import run_name
    from ciuic.slurm.submission.platforms import label_overrides

    job: dict[str, Any] = {
        "executor": executor and str(executor),
        "command": command,
        "nodes": nodes,
        "gpus_per_node": gpus_per_node,
        "ranks_per_node": ranks_per_node,
        "cpus_per_node": cpus_per_node,
        "time_limit_min": time or None,
        "partition": partition or None,
        "account": account or None,
        "qos": qos or None,
        "sbatch": {"mem": mem} if mem else None,
    }
    settings = {
        "run": {"name": run_name(name or _program_name(command))},
        "job": {key: value for key, value in job.items() if value is not None},
    }
    node = None

    def place(job: dict[str, Any]) -> None:
        nonlocal node
        launcher = launcher_in(job)
        slurm = shutil.which("sbatch") and not (
            run_id and started_by_platform(node_rank, launcher, job.get("nodes", 1))
        )
        if not executor_named(job.setdefault("executor", "slurm" if slurm else "local")).scheduler and run_id:
            node = joining(launcher, nodes=job.get("nodes"), rank=node_rank, master=master_addr)
        if node:
            job.update(settings_for(node))
            if node.source[0] != "-" and not (job.get("ranks_per_node") or job.get("gpus_per_node")):
                job.setdefault("launch", "node")  # as the platform would start it

    config = _load(settings, [*label_overrides(os.environ), *(overrides or ())], follow=follow, place=place)
    refuse_missing_nodes(
        config.job, node, has_id=bool(run_id), options=node_rank is not None or bool(master_addr)
    )
    if not dry_run:
        require_script(config.job, _SOURCE)
    return submit_run(
        config,
        source=_SOURCE,
        root=root,
        dry_run=dry_run,
        follow=follow,
        run_id=run_id or "",
        node=node,
        announce=lambda: _describe(config.job),
    )


def _load(
    settings: dict[str, Any],
    overrides: Sequence[str],
    *,
    follow: bool = False,
    place: Callable[[dict[str, Any]], None] = lambda _: None,
) -> "RunConfig":
    from ciuic.cli.launch.allocation import enclosing, placed_in
    from ciuic.cli.launch.recipe_warnings import program_exists
    from ciuic.cli.launch.settings import load_settings
    from ciuic.config import ConfigError
    from ciuic.config.launch_problems import launcher_problems
    from ciuic.config.load import as_problems

    allocation = None

    def complete(job: dict[str, Any]) -> None:
        nonlocal allocation
        place(job)
        if follow and executor_named(job.get("executor")).scheduler and (allocation := enclosing(overrides)):
            spares = job.get("spare_nodes")
            job.setdefault(
                "nodes", max(1, len(allocation.nodes) - (spares if isinstance(spares, int) else 0))
            )
        _complete(job)

    config = load_settings(settings, overrides, source=_SOURCE, complete=complete)
    config = placed_in(config, allocation)
    job = config.job
    problems = [text for text, certain in launcher_problems(job) if certain]
    # Compute nodes, and the lines of job.setup, may have programs that are not found here.
    if not executor_of(job).scheduler and job.command and not job.setup and not program_exists(job):
        problems += [located("job.command", Message("run_command.program_missing", program=job.command[0]))]
    for word in filter(_DESCRIPTOR.fullmatch, job.command):
        problems += [located("job.command", Message("run_command.descriptor", word=word))]
    if problems:
        raise ConfigError(_SOURCE, as_problems(problems))
    return config


def _complete(job: dict[str, Any]) -> None:
    """The defaults that depend on other settings, which `--set` may have changed."""
    from ciuic.cli.launch.job_defaults import launcher_in
    from ciuic.cli.launch.sbatch_variables import apply_variables
    from ciuic.cli.launch.settings import warn_of_setting

    for problem in apply_variables(job, os.environ):
        warn_of_setting(problem)
    launcher = launcher_in(job)
    if job.get("gpus_per_node"):
        job.setdefault("ranks_per_node", 1 if launcher and launcher.inner else job["gpus_per_node"])
    if job.get("nodes", 1) == 1 and not any(map(job.get, ("ranks_per_node", "spare_nodes", "image"))):
        job.setdefault("launch", "once")


def _describe(job: "Job") -> None:
    from ciuic.cli.launch.summary import launch_line

    echo(Message("run_command.starting", executor=job.executor, how=launch_line(job)), err=True)
    if job.allocation:
        return
    if executor_of(job).one_machine and job.nodes > 1:
        echo(warning(Message("run_command.local_nodes", count=job.nodes)), err=True)
    if executor_of(job).scheduler:
        cpus = job.cpus_per_node or Message("run_command.site_default")
        echo(
            Message("run_command.resources", gpus=job.gpus_per_node, cpus=cpus, minutes=job.time_limit_min),
            err=True,
        )
    elif ignored := [
        key for key in ("partition", "account", "qos", "cpus_per_node", "sbatch") if getattr(job, key)
    ]:
        options = ", ".join(f"job.{key}" for key in ignored)
        echo(warning(Message("run_command.slurm_only", options=options)), err=True)


def _program_name(command: Sequence[str]) -> str:
    """The script or module that the command runs, else its program."""
    for before, word in zip(["", *command], command, strict=False):
        if re.fullmatch(r"[^\s=]+\.(py|sh)", word):
            return Path(word).stem
        if before == "-m" and not word.startswith("torch.distributed"):
            return word.rpartition(".")[2]
    return Path(command[0]).name
