"""Who started this process. Every Python process of a job asks, so this imports no library."""

from __future__ import annotations

import os
import sys

from ciuic_hook.shared.log import FOLDER
from ciuic_hook.shared.proc import read_file, read_stat

AGENT_PREFIX = "agent-"  # FOLDER/agent-PID holds the name of that agent's Slurm node
OWNER_VARIABLE = "CIUIC_RANK_PID"  # the nearest ancestor that has registered as a rank
LIVE_VARIABLE = "CIUIC_LIVE_OUTPUT"  # the name of the job's output pipe, if that stands for a terminal

LAUNCHER_VARIABLES = ("TORCHELASTIC_RESTART_COUNT", "CROSS_RANK")  # set by torchrun and by deepspeed
_LAUNCHERS = (
    *("torchrun", "torch.distributed.run", "torch.distributed.launch", "ft_launcher"),
    *("accelerate", "accelerate-launch", "accelerate.commands.launch", "accelerate.commands.accelerate_cli"),
    *("deepspeed", "ds", "deepspeed.launcher.launch", "deepspeed.launcher.runner"),
)
STEP_DAEMON = "slurmstepd"
_CONTAINER_STARTERS = ("starter", "starter-suid")  # Apptainer stays as the parent of its command


class _Origin:
    """The process in which the hook started. `pid` is 0 while the hook reports nothing."""

    pid = 0
    spawned = False

    def is_child(self) -> bool:
        return self.spawned or os.getpid() != self.pid


origin = _Origin()


def status(pid: int) -> tuple[str, int, int]:
    """Name, parent and start time of a process; an empty name if it is gone."""
    name, fields = read_stat(pid)
    return (name, int(fields[1]), int(fields[19])) if fields else ("", 0, 0)


def ancestors() -> list[tuple[int, str]]:
    """Pid and name, the parent first."""
    found, pid = [], os.getppid()
    while pid:
        name, parent, _ = status(pid)
        found.append((pid, name))
        pid = parent
    return found


def program(pid: int) -> str:
    """The script's file name or the module that a Python process runs; "-c" for code on the command line."""
    words = iter(read_file(pid, "cmdline").split("\0")[1:])
    for word in words:
        if not word.startswith("-"):
            return os.path.basename(word)
        if word[1:2] in ("W", "X"):
            if len(word) == 2:
                next(words, "")
        elif not word.startswith("--") and "m" in word:
            return word.partition("m")[2] or next(words, "")
        elif not word.startswith("--") and "c" in word:
            return "-c"
    return ""


def is_ciuic() -> bool:
    return program(os.getpid()) in ("ciuic", "ciuic.entry")


def is_launcher(pid: int) -> bool:
    return program(pid) in _LAUNCHERS


def is_multiprocessing_child() -> bool:
    """Started by the spawn or forkserver method, or a helper of those."""
    code = read_file(os.getpid(), "cmdline").partition("\0-c\0")[2]
    return code.removeprefix("import sys; ").startswith("from multiprocessing.")


def _set_by_parent(name: str) -> bool:
    """Whether the variable has a value that the parent was not started with."""
    inherited = read_file(os.getppid(), "environ").split("\0")
    if os.environ.get(OWNER_VARIABLE) == str(os.getppid()) and not any("=" in item for item in inherited):
        return False  # a rank whose process title has overwritten them
    return name in os.environ and f"{name}={os.environ[name]}" not in inherited


def below_launcher() -> bool:
    """Whether torchrun or deepspeed is among the ancestors."""
    return any(name in os.environ for name in LAUNCHER_VARIABLES)


def started_by_launcher() -> bool:
    """Whether torchrun (also inside accelerate) or deepspeed is the parent."""
    return "LOCAL_RANK" in os.environ and below_launcher() and any(map(_set_by_parent, LAUNCHER_VARIABLES))


def started_by_first_rank() -> bool:
    """Whether the parent runs the same program and made this process a further rank, as Lightning does."""
    if os.environ.get("LOCAL_RANK", "0") == "0" or not _set_by_parent("LOCAL_RANK"):
        return False
    parent = os.getppid()
    same_python = os.path.realpath(f"/proc/{parent}/exe") == os.path.realpath(sys.executable)
    return same_python and program(parent) == program(os.getpid()) != "-c"


def started_by_srun() -> bool:
    """Whether this process is a task of a job step."""
    if "SLURM_PROCID" not in os.environ:
        return False
    name, parent, _ = status(os.getppid())
    return (status(parent)[0] if name in _CONTAINER_STARTERS else name) == STEP_DAEMON


def agents() -> list[int]:
    """The pids of the agents that installed this hook."""
    names = os.listdir(FOLDER)
    return [int(name[len(AGENT_PREFIX) :]) for name in names if name.startswith(AGENT_PREFIX)]


def below_srun() -> bool:
    """Whether a job step lies between the agent and this process."""
    known = agents()
    nearest = next((name for pid, name in ancestors() if pid in known or name == STEP_DAEMON), "")
    return nearest == STEP_DAEMON


def agent() -> int:
    """The pid of the agent that watches this process; 0 if unknown."""
    known = agents()
    for pid, _ in ancestors():
        if pid in known:
            return pid
    for pid in known:
        with open(os.path.join(FOLDER, f"{AGENT_PREFIX}{pid}"), encoding="utf-8") as file:
            if file.read() == os.environ.get("SLURMD_NODENAME"):
                return pid
    return 0


def has_private_pids() -> bool:
    """Whether this is a container whose pids mean nothing to the agent (`apptainer exec --pid`)."""
    return status(1)[0] in ("appinit", "sinit") and not agent()


def directory() -> str:
    """Where records go; empty outside a job."""
    _follow_warm_restart()
    return os.environ.get("CIUIC_RANKS", "")


def restart_path(folder: str, node_name: str) -> str:
    """Holds the variables of a node's newest warm restart, as /proc/PID/environ would. Empty ones are unset."""
    return os.path.join(folder, f"{node_name}-restart")


def _follow_warm_restart() -> None:
    """Launchers and scripts outlive their generation, and pass its variables on."""
    try:
        with open(restart_path(FOLDER, node()), "rb") as file:
            new = dict(item.split("=", 1) for item in os.fsdecode(file.read()).split("\0"))
    except OSError:
        return
    old = os.environ.get("CIUIC_RANKS", "")
    if not old or int(os.environ.get("CIUIC_GENERATION") or 0) >= int(new["CIUIC_GENERATION"]):
        return
    inside = {name: value for name, value in os.environ.items() if value.startswith(old + os.sep)}
    new.update({name: new["CIUIC_RANKS"] + value[len(old) :] for name, value in inside.items()})
    for name, value in new.items():
        if value:
            os.environ[name] = value
        else:
            os.environ.pop(name, None)


def node() -> str:
    return os.environ.get("CIUIC_NODE") or os.environ.get("SLURMD_NODENAME", "")


def status_path(folder: str, node_name: str, pid: int) -> str:
    """The agent creates it for a process that is no rank, which then leaves its exit code there."""
    return os.path.join(folder, f"{node_name}-status{pid}")


def uncaught_path(folder: str, node_name: str) -> str:
    """Holds the name and the exception of the Python process that ended last on a node, if it raised one and was no rank."""
    return os.path.join(folder, f"{node_name}-uncaught")
