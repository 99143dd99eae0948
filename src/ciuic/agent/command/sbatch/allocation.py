"""Sets up an agent of a `once` job: the size of its allocation, the stored script, and the other nodes' agents."""

import contextlib
import ctypes
import fcntl
import os
import select
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from ciuic.agent.command.sbatch.steps import AGENTS_STEP
from ciuic.agent.identity import Identity
from ciuic.agent.termination import GRACE
from ciuic.agent.workers.progress_records import make_user_directory
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.options import is_container_option
from ciuic.slurm.sbatch.request import ROLE, STDERR, STDOUT
from ciuic.slurm.sbatch.shell import ENDING
from ciuic.slurm.sbatch.spares import MEMBERS
from ciuic.slurm.sbatch.stored import read_script, read_submission, script_copy
from ciuic.slurm.scheduler.steps import STEP_NAME
from ciuic.system import hostlist
from ciuic.system.installation import module_command
from ciuic.system.secrets import reveal
from ciuic_progress import SIGTERM_DELAY_VARIABLE

_NODES = "CIUIC_JOB_NODES"  # a step's own variables count the step's nodes
_PEERS_LEAVE_S = 15.0
_AWAIT_SIGTERM = (
    """trap '' USR1 USR2; trap ': >"$1"; exit 0' TERM; until [ -e "$2" ]; do sleep 1 & wait $!; done"""
)
_KEPT = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JOB_ID", "SLURM_JWT", "SLURM_RESTART_COUNT"})


@contextlib.contextmanager
def in_allocation(run: RunDir, attempt: int, config: RunConfig, me: Identity) -> Iterator[RunConfig]:
    """The configuration as it applies in this job. Enter before the agent adopts orphans."""
    if os.environ.pop(ROLE, None) is None:
        yield config
        return
    nodes = hostlist.expand(os.environ.pop(_NODES, "") or os.environ["SLURM_JOB_NODELIST"])
    members = int(os.environ.get(MEMBERS) or len(nodes))
    job: dict[str, object] = {"nodes": members, "spare_nodes": len(nodes) - members}
    if config.job.script:
        job["gpus_per_node"] = _nvidia_gpus()
    with contextlib.ExitStack() as stack:
        if me.batch:
            for descriptor in (STDOUT, STDERR):
                os.set_inheritable(descriptor, False)
            if config.job.script:
                job["command"] = stack.enter_context(_stored_command(run, config, me.node))
            if others := [node for node in nodes if node != me.node]:
                command = peers_command(others, config.job.gpus_per_node)
                stack.enter_context(_running([*command, *module_command("ciuic.agent", run.path, attempt)]))
            elif SIGTERM_DELAY_VARIABLE in os.environ and STEP_NAME not in os.environ:
                stack.enter_context(_grace_step(run.attempt(attempt).submission, me.node))
        yield config.model_copy(update={"job": config.job.model_copy(update=job)})


def peers_command(nodes: list[str], gpus: int) -> list[str]:
    """A step that shares everything with the script's steps. It sees the GPUs if their number per node is known."""
    return [
        "srun",
        f"--job-name={os.environ.get(STEP_NAME, AGENTS_STEP)}",
        f"--nodelist={','.join(nodes)}",
        f"--nodes={len(nodes)}",
        f"--ntasks={len(nodes)}",
        "--ntasks-per-node=1",
        "--overlap",
        "--whole",
        "--mem=0",
        f"--gres=gpu:{gpus}" if gpus else "--gres=none",
        "--mpi=none",
        "--chdir=/",
        "--export=ALL",
        "--input=none",
        "--no-kill",
        "--kill-on-bad-exit=0",
        "--wait=0",
    ]


def peers_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Without the job's variables that srun would read as options."""
    options = ("SLURM_", "SRUN_", "_SLURM_SPANK_", "PYXIS_", "CUDA_VISIBLE_DEVICES")
    kept = {
        name: value for name, value in environment.items() if name in _KEPT or not name.startswith(options)
    }
    return kept | {ROLE: "peer", _NODES: environment["SLURM_JOB_NODELIST"]}


@contextlib.contextmanager
def _running(command: list[str]) -> Iterator[None]:
    """Run srun outside this process's tree, which is killed at every restart.

    Slurm terminates the step when the batch step ends, so its agents get time to leave by themselves.
    srun itself may wait forever for a lost node, and `proctrack/linuxproc` does not track it. So the kernel kills
    its process group when the reading end of the pipe closes, that is when this process ends, even by SIGKILL.
    """
    reader, writer = os.pipe()
    detached = ["/bin/bash", "-p", "-c", '"$@" &', "bash", *command]
    environment = peers_environment(os.environ)
    shell = subprocess.Popen(detached, env=environment, pass_fds=(writer,), process_group=0)
    with contextlib.suppress(OSError):  # a sandbox may not have signal-driven I/O
        fcntl.fcntl(writer, fcntl.F_SETOWN, -shell.pid)
        fcntl.fcntl(writer, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(writer, fcntl.F_SETFL, os.O_ASYNC)
    if shell.wait():
        raise subprocess.CalledProcessError(shell.returncode, detached)
    os.close(writer)
    yield
    select.select([reader], [], [], _PEERS_LEAVE_S)


@contextlib.contextmanager
def _grace_step(folder: Path, node: str) -> Iterator[None]:
    """Slurm announces a preemption only to steps, and a job on one node may have none."""
    command = ["/bin/bash", "-c", _AWAIT_SIGTERM, "bash", str(folder / GRACE), str(folder / ENDING)]
    with _running([*peers_command([node], 0), *command]):
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                (folder / ENDING).touch()


@contextlib.contextmanager
def _stored_command(run: RunDir, config: RunConfig, node: str) -> Iterator[list[str]]:
    """The command with the script as it was submitted. One with secrets is a file without a name, in memory.

    With a container in its header it runs as a step, which sees shared memory but not the agent's descriptors.
    """
    text, path, submission = read_script(run), str(script_copy(run)), read_submission(run)
    options = submission.options if submission else ()
    container = [reveal(str(item), os.environ) for item in options if is_container_option(item.name)]
    with contextlib.ExitStack() as stack:
        if container:
            path = str(_container_script())
            stack.callback(Path(path).unlink, missing_ok=True)
            _write_container_script(run)
        elif reveal(text, os.environ) != text:
            file = stack.enter_context(tempfile.TemporaryFile(dir="/dev/shm"))
            file.write(header.encode(reveal(text, os.environ)))
            file.flush()
            path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        command = list(config.job.command)
        if config.job.script in command:
            command[command.index(config.job.script)] = path
        step = ["srun", f"--nodelist={node}", "--nodes=1", "--ntasks=1", "--overlap", "--whole", *container]
        yield [*step, *command] if container else command


def _container_script() -> Path:
    return make_user_directory() / f"script-{os.getpid()}"


def _write_container_script(run: RunDir) -> None:
    _container_script().touch(mode=0o600)
    _container_script().write_bytes(header.encode(reveal(read_script(run), os.environ)))


def restore_container_script(run: RunDir, config: RunConfig) -> None:
    """After systemd-logind has emptied shared memory, if the command needs that copy."""
    if str(path := _container_script()) in config.job.command and not path.exists():
        _write_container_script(run)


def _nvidia_gpus() -> int:
    """The GPUs that can be checked here. A script may use those of another maker."""
    try:
        ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return 0
    granted = "SLURM_JOB_GPUS" in os.environ or "SLURM_STEP_GPUS" in os.environ
    return len([name for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name and granted])
