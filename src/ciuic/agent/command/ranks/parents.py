"""The processes above a rank that may catch its failure, and how they end."""

import contextlib
import os
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ciuic.agent.command.ranks.discovery import Program, program_of
from ciuic.agent.workers.worker import Worker
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.slurm.sbatch.commands import has_fallback, scripts_in
from ciuic.slurm.sbatch.stored import read_script
from ciuic.system.process_tree import Process, current, read_process
from ciuic_hook.shared.process_role import (
    LAUNCHER_VARIABLES,
    STEP_DAEMON,
    is_launcher,
    program,
    status_path,
)
from ciuic_hook.shared.warm_protocol import KEEPER

_LONGEST = 1 << 18
_UNCHECKED = re.compile(r"^\s*(?:os\.system|subprocess\.(?:run|call))\(|\.(?:join|wait)\(\)$", re.MULTILINE)
_CHECKED = re.compile(r"returncode|exitcode|\bexcept\b")


@dataclass(frozen=True, kw_only=True)
class Parent:
    """A Python program, or a shell with a fallback. `process` is None for the batch script on another node.

    `status`: where the hook leaves a Python program's exit code. `unchecked`: its text ignores its children's.
    """

    process: Process | None
    status: Path | None = None
    unchecked: bool = False

    @property
    def shell(self) -> bool:
        return self.status is None

    @property
    def pid(self) -> int | None:
        return self.process.pid if self.process else None

    @property
    def alive(self) -> bool:
        return self.process is None or bool((found := current(self.process)) and found.alive)

    @property
    def code(self) -> int | None:
        """None if it was killed, or has no hook."""
        with contextlib.suppress(OSError):
            return next(iter(self.status.read_bytes()), None) if self.status else None
        return None

    def has_caught(self, failure: int, codes: Mapping[int, int | None]) -> bool:
        """Whether a Python program has ended well after a rank's exit with this code. `codes`: the commands'."""
        killed = failure < 0 and failure != -signal.SIGTERM
        well = self.process is not None and codes.get(self.process.pid, self.code) == 0
        return self.status is not None and well and not (killed and self.unchecked)


class Parents:
    """Finds the parents that may catch a rank's failure, in one generation. `script`: the command's text."""

    def __init__(self, directory: Path, node: str, script: str) -> None:
        self._directory, self._node, self.script = directory, node, script
        self._mains: dict[
            int, tuple[Parent, int]
        ] = {}  # by command: its program, and the step when it was found
        self._logging: dict[int, Parent] = {}  # the same, once it has gone on to log another step

    def of(self, pid: int, parent: int, workers: Sequence[Worker]) -> tuple[Parent, ...]:
        """The nearest first. Launchers such as torchrun and other wrappers pass a failure on."""
        found: list[Parent] = []
        names, commands = set[str](), [one.pid for one in workers]
        below = program_of(Process(pid=pid))
        if parent in commands and not program_of(command := Process(pid=parent)).arguments:  # it has ended
            return (Parent(process=command),) if has_fallback(self.script, names) else ()
        while pid not in commands and parent not in {1, os.getpid()} and (process := read_process(parent)):
            if process.parent == os.getpid():  # the fork server, which a rank below its keeper names
                break
            names |= scripts_in(below.arguments) | ({program(pid)} if below.python else set())
            if process.name == STEP_DAEMON:
                batch = next(filter(None, map(read_process, commands)), None)
                return (*found, Parent(process=batch)) if has_fallback(self.script, names) else tuple(found)
            above = program_of(process)
            if above.python and not _launches(process, above, below) and not _only_forks(above):
                found.append(self._python(process, above))
            elif above.shell and has_fallback(_shell_text(above.arguments, f"/proc/{parent}"), names):
                found.append(Parent(process=process))
            pid, parent, below = parent, process.parent, below if process.name == KEEPER else above
        return tuple(found)

    def follow(self, command: Worker, step: int) -> None:
        """Watch the Python program below a shell, which is no rank but may log steps."""
        main, since = self._mains.get(command.pid, (None, 0))
        if main is not None and main.process is not None and main.process.pid == command.inner:
            if step != since and main.alive:
                self._logging[command.pid] = main
        elif command.inner not in {0, command.pid} and (process := read_process(command.inner)):
            running = program_of(process)
            isolated = {"-I", "-E", "-S"} & set(running.arguments)
            if str(self._directory.parent) in running.environment.get("PYTHONPATH", "") and not isolated:
                self._mains[command.pid] = self._python(process, running), step

    def dropped_code(self, command: Worker, training: TrainingStatus) -> int:
        """That program's exit code if it has ended short of its total, as in `python train.py | tee log`."""
        main = self._logging.get(command.pid)
        if (
            main is None
            or main.alive
            or training.finished
            or training.exact
            or training.step >= training.total
        ):
            return 0
        return -signal.SIGKILL if main.code is None else main.code

    def _python(self, process: Process, running: Program) -> Parent:
        """Asks its hook for its exit code."""
        status = Path(status_path(str(self._directory), self._node, process.pid))
        with contextlib.suppress(OSError):
            status.touch()
        text = _text(running.arguments, f"/proc/{process.pid}/cwd")
        return Parent(
            process=process,
            status=status,
            unchecked=bool(_UNCHECKED.search(text)) and not _CHECKED.search(text),
        )


def script_of(job: Job, run_dir: Path) -> str:
    """The shell text of the command, which can be read after it has ended and on other nodes."""
    if job.script:
        with contextlib.suppress(OSError):
            return read_script(RunDir(path=run_dir))
    return _text(["", *job.command], job.workdir or ".")


def _shell_text(arguments: Sequence[str], process: str) -> str:
    """Bash and dash keep their script open, and may have changed their directory."""
    return _read(f"{process}/fd/255") or _text(arguments, f"{process}/cwd") or _read(f"{process}/fd/10")


def _text(arguments: Sequence[str], directory: str) -> str:
    """An interpreter's `-c` argument, or else the first file that it names."""
    for word, following in zip(arguments[1:], [*arguments[2:], ""], strict=False):
        if text := following if re.fullmatch(r"-[a-z]*c[a-z]*", word) else _read(Path(directory, word)):
            return text
    return ""


def _read(path: Path | str) -> str:
    with contextlib.suppress(OSError, ValueError):
        if Path(path).is_file() and Path(path).stat().st_size < _LONGEST:
            text = Path(path).read_text(encoding="utf-8", errors="replace")
            return "" if "\0" in text else text
    return ""


def _only_forks(running: Program) -> bool:
    """The fork server of multiprocessing: the program that has started it gets the exit codes."""
    return any("from multiprocessing.forkserver import" in word for word in running.arguments)


def _launches(process: Process, above: Program, below: Program) -> bool:
    numbers = any(name in below.environment.keys() - above.environment.keys() for name in LAUNCHER_VARIABLES)
    return numbers or above.launches or is_launcher(process.pid) or program(process.pid) in {"conda", "mamba"}
