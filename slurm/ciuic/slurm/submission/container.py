"""How a job's agents come to run inside an image: options of srun for pyxis, a command before Python for Apptainer."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from ciuic.config import RunConfig, hub
from ciuic.config.sections.data import in_storage
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir

# Paths of the node: in the image other ones are right.
NOT_INSIDE = frozenset({"LD_LIBRARY_PATH", "VIRTUAL_ENV"})
# The lines of `scontrol show config` with which a signal reaches every process of a step, not only its tasks.
SIGNALS_EVERY_PROCESS = "^(ProctrackType *= *proctrack/linuxproc|SignalChildrenProcesses *= *(yes|true))"


def inside(config: RunConfig, root: Path) -> list[str]:
    """The directories of a run that the container must see, under the same path as outside."""
    data = [its.path for its in config.data.sources if its.path and not in_storage(its.path)]
    model = [config.model.init_from, config.model.hf_config]
    if config.model.config_file and (cache := hub.cache_of(config.model.config_file.parent)):
        model = [str(cache)]  # a snapshot's files are links into the cache
    wanted = (str(root), *data, *model, *_written(config), config.job.workdir)
    return list(dict.fromkeys(path for path in wanted if path.startswith("/")))


def _written(config: RunConfig) -> list[str]:
    """The directories that a job creates if they are missing."""
    # A stage with a variable in it is known on the node only: its disk is then to be named in [job] mounts.
    stage = [config.node.stage] if "$" not in config.node.stage else []
    return [path for path in (*stage, config.backup.directory) if path.startswith("/")]


def explicit_mounts(job: Job) -> list[str]:
    """`job.mounts`, each as SOURCE:TARGET."""
    return [mount if ":" in mount else f"{mount}:{mount}" for mount in job.mounts]


def _mounts(config: RunConfig, run: RunDir, without: Sequence[str] = ()) -> list[str]:
    pairs = [f"{path}:{path}" for path in inside(config, run.path.parent) if path not in without]
    return [*pairs, *explicit_mounts(config.job)]


def mounts_image(job: Job) -> bool:
    """Whether Apptainer runs in the step that gets the signal to save: ours, or one in the command."""
    in_command = any(Path(word).name in {"apptainer", "singularity"} for word in job.command)
    return job.launch_mode != "once" and (in_command or (bool(job.image) and job.container == "apptainer"))


def setup_lines(config: RunConfig) -> list[str]:
    """What the batch script does before it starts the agents."""
    job = config.job
    if mounts_image(job):
        # Apptainer serves an image file through a FUSE process, which dies of SIGUSR1 and SIGTERM. It cannot be
        # made to ignore them: Apptainer resets the handlers, and prefers its own copy to a wrapper on PATH.
        applies = f"scontrol show config | grep -Eiq {shlex.quote(SIGNALS_EVERY_PROCESS)}"
        return [f'if {applies}; then export APPTAINER_UNSQUASH="${{APPTAINER_UNSQUASH:-1}}"; fi']
    if job.image and job.container == "pyxis" and _written(config):
        return [shlex.join(["srun", "--overlap", "mkdir", "-p", *_written(config)])]
    return []


def srun_options(config: RunConfig, run: RunDir) -> list[str]:
    """For pyxis; none otherwise."""
    job = config.job
    if not job.image or job.container != "pyxis":
        return []
    return [
        f"--container-image={job.image}",
        f"--container-mounts={','.join(_mounts(config, run))}",
        f"--container-workdir={run.path}",
        "--no-container-mount-home",  # packages in a home directory are not those of the image
        "--no-container-entrypoint",
        "--no-container-remap-root",  # directories in shared memory are named after the user's id
    ]


def python(config: RunConfig, run: RunDir, here: str) -> str:
    """The shell's words that start Python on the node; `here` is ours, for a job without an image."""
    job = config.job
    if not job.image:
        return shlex.join([here, "-P"])
    words = [job.image_python, "-P"]
    if job.container == "apptainer":
        gpus = ["--nv"] if job.gpus_per_node else []
        # A working directory may exist in the image only, and a custom command may not read [data].
        optional = inside(config, run.path.parent)[1:]
        binds = [word for mount in _mounts(config, run, optional) for word in ("--bind", mount)]
        start = _apptainer_exec(_written(config), optional)
        words = [*start, *gpus, "--no-home", *binds, "--pwd", str(run.path), job.image, *words]
    return shlex.join(words)


def _apptainer_exec(create: Sequence[str], optional: Sequence[str]) -> list[str]:
    """`apptainer exec`, binding those optional paths that the node has: it refuses a missing one."""
    if not optional:
        return ["apptainer", "exec"]
    lines = [
        *([shlex.join(["mkdir", "-p", *create])] if create else []),
        f'for d in {shlex.join(optional)}; do [ ! -e "$d" ] || set -- --bind "$d:$d" "$@"; done',
        'exec apptainer exec "$@"',
    ]
    return ["/bin/bash", "-c", "; ".join(lines), "bash"]
