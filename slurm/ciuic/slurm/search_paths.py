"""Where the shell that submitted a run found programs, libraries and GPUs, kept for the workers of all its attempts.

Later attempts are handed in by the supervisor, which has activated no environment and loaded no module.
"""

import os
from collections.abc import Mapping

from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.submission.environment import on_node, read
from ciuic.slurm.submission.local_gpus import gpu_variables
from ciuic.system import files

VERSION = 1


def keep(run: RunDir, job: Job, environment: Mapping[str, str]) -> None:
    """Write down the directories and GPUs that the first attempt inherits. No other variable: it may be a secret."""
    names = ["PATH", "LD_LIBRARY_PATH"]
    if not executor_of(job).scheduler or "PYTHONPATH" in job.inherited:
        names.append("PYTHONPATH")
    paths = {name: environment[name] for name in names if environment.get(name)}
    # Variables such as SCRATCH that job.environment refers to. The name of an existing directory is not a secret.
    referenced = {
        name: environment.get(name, "") for name in job.inherited if name not in {*names, *job.export}
    }
    folders = {
        name: value
        for name, value in referenced.items()
        if value.startswith("/") and os.access(f"{value}/", os.F_OK)
    }
    gpus = gpu_variables(job, environment)
    files.create_json(
        run.search_paths, {"version": VERSION, "paths": paths, "directories": folders, "gpus": gpus}
    )


def stored_paths(run: RunDir) -> dict[str, str]:
    """PATH and the like of the shell that created the run.

    Raises:
        ValueError: the file is damaged (the message names it).
    """
    return dict((files.read_json(run.search_paths) or {}).get("paths", {}))


def for_submission(run: RunDir, environment: Mapping[str, str]) -> dict[str, str]:
    """This environment with the stored PATH after its own, for a supervisor that lacks sbatch or srun."""
    if environment.get("PATH") == stored_paths(run).get("PATH"):
        return dict(environment)
    directories = f"{environment.get('PATH', os.defpath)}:{stored_paths(run).get('PATH', '')}".split(":")
    return {**environment, "PATH": ":".join(dict.fromkeys(filter(None, directories)))}


def restore(run: RunDir, job: Job) -> None:
    """Make `restored` the environment of this process, with the submitter's umask."""
    if (umask := read(run).umask) is not None:
        os.umask(umask)
    found = restored(run, job, os.environ)
    os.environ.clear()
    os.environ.update(found)


def restored(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """This environment with the kept directories before its own. An image has its own only.

    Raises:
        ValueError: the file is damaged (the message names it).
    """
    kept = files.read_json(run.search_paths) or {}
    # submitit's local executor has replaced CUDA_VISIBLE_DEVICES with the first numbers.
    found = {**on_node(run, job, environment), **kept.get("directories", {}), **kept.get("gpus", {})}
    if job.inherit_environment:
        return found
    for name, first in kept["paths"].items() if kept and not job.image else ():
        directories = f"{first}:{found.get(name, '')}".split(":")
        found[name] = ":".join(dict.fromkeys(filter(None, directories)))
    return found
