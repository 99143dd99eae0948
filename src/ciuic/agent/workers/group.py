"""Starts and stops this node's workers and their fork server, and collects their exits."""

import contextlib
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ciuic.agent.workers.fork_client import ForkServerClient
from ciuic.agent.workers.oom import MemoryWatch
from ciuic.agent.workers.worker import Worker
from ciuic.config import RunConfig
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.messages import Message
from ciuic.system.installation import module_command

_SERVER_TIMEOUT_S = 5.0  # a fork server that is silent so long is killed, and the kernel ends its workers


@dataclass(frozen=True, kw_only=True)
class Program:
    """What a worker runs: `entry` in a child of the fork server, which has `preload` imported, else `command`."""

    command: tuple[str, ...]
    entry: str = ""
    preload: str = ""


def program_of(config: RunConfig) -> Program:
    """The program in [job]: ciuic's trainer unless a command is given. The trainer is known by name only."""
    if config.job.command:
        return Program(command=tuple(config.job.command))
    command = tuple(module_command("ciuic.trainer"))
    if not config.job.warm:
        return Program(command=command)
    return Program(command=command, entry="ciuic.trainer.main:main", preload="ciuic.trainer.preload")


@dataclass(kw_only=True)
class WorkerGroup:
    """Runs one generation's workers on this node, through a fork server that outlives them.

    `workers` is keyed by local rank. `tell` receives messages for the log and the heartbeat.
    """

    node: str
    program: Program
    environment: Mapping[str, str]
    clock: Callable[[], float]
    tell: Callable[[str], None]
    terminated: bool = False
    by_shutdown: Callable[[int], bool] = lambda _: False  # whether that has caused an exit with this code
    memory: MemoryWatch = field(default_factory=MemoryWatch)
    workers: dict[int, Worker] = field(default_factory=dict)
    _warm: ForkServerClient | None = None
    _cold: str = ""
    _failed_starts: int = 0
    _ending_since: float | None = None
    _parent: ForkServerClient | None = None  # of the current workers; None once it is lost or killed
    _pinged_at: float = 0.0
    _answered: bool = False
    _told_slow: bool = False
    _descendants: bool = False  # whether the workers' parent may still have any

    @property
    def ready(self) -> bool:
        """Whether workers can be started at once."""
        return self._warm is not None and self._warm.ready and self._ending_since is None

    @property
    def hopeless(self) -> bool:
        """The fork server died twice before it could take a request."""
        return self._failed_starts > 1

    @property
    def alive(self) -> list[Worker]:
        return [worker for worker in self.workers.values() if worker.alive]

    @property
    def descriptor(self) -> int | None:
        """The socket to wait on, None while there is no fork server."""
        return None if self._warm is None else self._warm.socket.fileno()

    @property
    def server(self) -> int:
        """The fork server's pid, 0 while there is none."""
        return 0 if self._warm is None else self._warm.pid

    def start_server(self) -> None:
        """Start the fork server unless it runs. After one has died during its imports, the next skips them."""
        if self._warm is None:
            module = "" if self._failed_starts else self.program.preload
            self._warm = ForkServerClient(self.environment, module)

    def start(
        self,
        worker: Worker,
        environment: Mapping[str, str],
        *,
        master: int | None,
        command: Sequence[str] = (),
        directory: str = "",
        streams: tuple[int, int] | None = None,
        stdin: int | None = None,
    ) -> None:
        """Start one worker. Call only when `ready`. `command` replaces the program's, `streams` its pipe."""
        assert self._warm is not None
        warm = bool(self.program.entry) and not self._cold
        self.workers[worker.local_rank] = worker
        self._parent, self._descendants = self._warm, True
        pipes = worker.output
        output, errors = streams or (pipes.writer, pipes.errors.writer if pipes.errors else None)
        order = {
            "order": "spawn",
            "worker": worker.local_rank,
            "command": () if warm else command or self.program.command,
            "entry": self.program.entry,
            "environment": dict(environment),
            "errors": errors is not None,
            "stdin": stdin is not None,
            "directory": directory,
        }
        self._warm.send(order, [item for item in (output, master, errors, stdin) if item is not None])
        pipes.close_writer()

    def ask_to_save(self, now: float) -> None:
        """SIGUSR1 to every worker, once."""
        for worker in self.alive:
            if self._warm is not None and worker.wants_save_signal(now):
                self._warm.signal(worker.local_rank, signal.SIGUSR1)

    def end(self) -> None:
        """Kill all workers and their descendants, stopped and hung ones too; `over` when the last is reaped."""
        if self._ending_since is None and (self.alive or self._descendants):
            self._ending_since = self.clock()
            self._told_slow = False
            if self._parent is not None:
                self._parent.end()
                self._ping(self._parent)

    def release(self) -> None:
        """End only the fork server, before it can clean up. What the workers have left becomes the agent's."""
        if self._warm is not None:
            self._warm.kill()
            self._warm.close()
        self._warm = self._parent = None

    def over(self) -> bool:
        """Whether no worker is left. A killed one may take long to exit, which no second kill would shorten."""
        if self._ending_since is None:
            return not self.alive
        if self._parent is not None and self.clock() - self._pinged_at > _SERVER_TIMEOUT_S:
            if not self._answered:
                self.tell(Message("agent.fork_server_stuck"))
                self._parent.kill()
                self._parent = None
                return False
            if not self._told_slow:
                self._told_slow = True
                ranks = ", ".join(str(worker.rank) for worker in self.alive or self.workers.values())
                self.tell(Message("launch.workers_still_exiting", ranks=ranks))
            self._ping(self._parent)
        return False

    def _ping(self, parent: ForkServerClient) -> None:
        self._pinged_at, self._answered = self.clock(), False
        parent.ping()

    def clear(self) -> None:
        """Forget the workers of a generation that is over."""
        for worker in self.workers.values():
            worker.close()
        self.workers.clear()

    def poll(self) -> list[WorkerExit]:
        """Process the fork server's events, and return the new exits."""
        found: list[WorkerExit] = []
        for event in self._warm.events() if self._warm is not None else []:
            match event:
                case {"event": "ready", "why_not_warm": reason}:
                    self._cold = reason
                    if reason:
                        self.tell(Message("agent.cold_start", reason=reason))
                case {"event": "started", "worker": number, "pid": pid}:
                    self.workers[number].pid = pid
                case {"event": "exited", "worker": number, "code": code, "ordered": ordered}:
                    found.append(self._ended(self.workers[number], code=code, ordered=ordered))
                case {"event": "pong"}:
                    self._answered = True
                case {"event": "ended"}:
                    self._answered, self._descendants = True, False
                case {"event": "lost"}:
                    found += self._server_lost()
        return found + self._reap()

    def _server_lost(self) -> list[WorkerExit]:
        """The kernel kills its workers, and they become our children, if we know of them."""
        assert self._warm is not None
        if not self._warm.ready:
            self._failed_starts += 1
        self.tell(Message("agent.fork_server_exited", pid=self._warm.pid))
        self._warm.close()
        self._warm = self._parent = None
        self._descendants = False  # they are the agent's now
        unknown = [worker for worker in self.alive if not worker.pid]
        return [self._ended(worker, code=-signal.SIGKILL, ordered=False) for worker in unknown]

    def _reap(self) -> list[WorkerExit]:
        """Reap the agent's own children: the fork server, and orphans that it has adopted."""
        found = []
        with contextlib.suppress(ChildProcessError):
            while (seen := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                worker = next((one for one in self.alive if one.pid == seen.si_pid), None)
                if worker is not None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(seen.si_pid, signal.SIGKILL)
                code = os.waitstatus_to_exitcode(os.waitpid(seen.si_pid, 0)[1])
                if worker is not None:
                    ordered = self._ending_since is not None and code == -signal.SIGKILL
                    found.append(self._ended(worker, code=code, ordered=ordered))
        if not self.alive and not self._descendants:
            self._ending_since = None
        return found

    def _ended(self, worker: Worker, *, code: int, ordered: bool) -> WorkerExit:
        if self.by_shutdown(code):
            ordered = self.terminated = True
        # A cancelled job's processes get SIGTERM all at once, we too: such an end explains nothing either.
        ordered = ordered or (self.terminated and code in {-signal.SIGTERM, -signal.SIGKILL})
        oom = self.memory.killed()
        return worker.ended(code=code, ordered=ordered, node=self.node, now=self.clock(), oom=oom)
