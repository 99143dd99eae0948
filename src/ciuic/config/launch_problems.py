"""Custom commands that cannot start, and launcher calls that do not fit the job."""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from ciuic.config.executors import executor_of
from ciuic.config.launchers import Launcher, launcher_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.system.errors import located

_THIS_HOST = re.compile(r"(localhost|127\.0\.0\.1)(:.*)?")


def start_problems(job: Job) -> list[str]:
    """Settings with which the command would not start."""
    found = _image_problems(job)
    if not job.command:
        return found
    found += [located("job.command", text) for text in _program_problems(job)]
    if job.workdir and not job.image and not os.path.isdir(job.workdir):  # noqa: PTH112 - never raises
        found.append(located("job.workdir", Message("launchers.no_directory", path=job.workdir)))
    if job.launch == "once" and executor_of(job).scheduler and job.image:
        found.append(located("job.image", Message("launchers.not_with_once")))
    return found


def _image_problems(job: Job) -> list[str]:
    """A job starts in the run's directory, where a relative path finds nothing; `docker:` and the like name no path."""
    if job.container == "apptainer" and job.image and not job.image.startswith("/") and ":" not in job.image:
        return [located("job.image", Message("container.image_relative", path=job.image))]
    return []


def _program_problems(job: Job) -> Iterator[str]:
    program, *arguments = job.command
    if not program.strip() or any("\0" in word for word in job.command):
        yield Message("launchers.no_program")
    elif not os.access(Path(job.workdir, program), os.F_OK):
        first, *rest = program.split()
        if assignment := re.match(r"([A-Za-z_]\w*)=", program):
            yield Message("launchers.assignment", name=assignment[1])
        elif rest and (not arguments or "/" not in first or shutil.which(first)):
            yield Message("launchers.one_word", program=first)


def launcher_problems(job: Job) -> Iterator[tuple[str, bool]]:
    """Each problem, and whether it is certain. A call in a script may be in a branch that is not taken."""
    launcher = launcher_of(job) if not job.script else None
    if launcher is None:
        return
    if job.ranks_per_node > 1 and (text := _wrong_count(job, launcher)):
        yield located("job.ranks_per_node", text), False
    count = launcher.option("nnodes") or ""
    if launcher.script and job.nodes == 1 and count.isdecimal() and int(count) > 1:
        yield (
            located("job.nodes", Message("platform.script_has_nodes", script=launcher.script, nodes=count)),
            False,
        )
    own_arguments = executor_of(job).nodes_join and not launcher.single_node_option
    if (
        job.nodes > 1
        and not (launcher.spans_nodes or own_arguments)
        and (text := _unconnected(job, launcher))
    ):
        configured = launcher.option("config_file", "accelerate_config") is not None
        yield located("job.command", text), not (launcher.script or configured)


def _wrong_count(job: Job, launcher: Launcher) -> str:
    ranks = job.ranks_per_node
    if job.launch_mode == "rank":
        return Message("launchers.started_twice", launcher=launcher.name, n=ranks)
    if launcher.name == "srun":
        twice = launcher.inner and launcher.option("ntasks_per_node", "ntasks", "n") is None
        return Message("launchers.started_twice", launcher=launcher.inner, n=ranks) if twice else ""
    if launcher.ranks_per_node:
        fits = launcher.ranks_per_node == ranks
    elif launcher.name in {"torchrun", "llamafactory-cli", "swift"}:
        fits = True  # told by `launcher_variables`
    else:
        fits = ranks == job.gpus_per_node or launcher.option("num_processes", "np", "n") == str(
            job.world_size
        )
    return "" if fits else Message("launchers.own_count", launcher=launcher.name, n=ranks)


def _unconnected(job: Job, launcher: Launcher) -> str:
    if launcher.name == "torchrun" and (option := _confining_option(job, launcher)):
        return Message("launchers.torchrun_alone", option=option, nodes=job.nodes)
    if launcher.name == "deepspeed" and launcher.option("no_ssh") is None:
        return Message("launchers.deepspeed_alone", nodes=job.nodes)
    if launcher.name in {"accelerate", "trl"} and launcher.option("machine_rank") is None:
        elastic = launcher.option("rdzv_backend") not in {None, "static"}
        # A single process joins the other nodes through RANK and WORLD_SIZE.
        single = launcher.option("num_processes", "multi_gpu", "config_file", "accelerate_config") is None
        if not elastic and not (single and max(job.gpus_per_node, job.ranks_per_node) == 1):
            return Message("launchers.accelerate_alone", launcher=launcher.name, nodes=job.nodes)
    return ""


def _confining_option(job: Job, launcher: Launcher) -> str:
    """The option of torchrun that keeps the job's nodes from forming one group."""
    if launcher.single_node_option:
        return launcher.single_node_option
    count = launcher.option("nnodes") or ""
    if count.isdecimal() and int(count) != job.nodes:
        return f"--nnodes {count}"
    backend, endpoint = launcher.option("rdzv_backend") or "static", launcher.option("rdzv_endpoint")
    if backend == "static" and (rank := launcher.option("node_rank") or "").isdecimal():
        return f"--node_rank {rank}"
    if executor_of(job).one_machine:
        return ""
    if backend == "c10d" and not endpoint:
        return "--rdzv_backend c10d"
    key = "rdzv_endpoint" if endpoint else "master_addr"
    return f"--{key} {launcher.option(key)}" if _THIS_HOST.fullmatch(launcher.option(key) or "") else ""
