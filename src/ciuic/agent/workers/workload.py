"""What the agent's loop needs of the program on its node. This base class serves the built-in trainer."""

import socket
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ciuic.agent.heartbeat import Report
from ciuic.agent.workers.code_recorder import CodeRecorder
from ciuic.agent.workers.group import WorkerGroup
from ciuic.agent.workers.job_processes import JobProcesses
from ciuic.agent.workers.launch import Launch, start_workers
from ciuic.agent.workers.worker import Watched, _capabilities
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import Heartbeat


@dataclass(frozen=True, kw_only=True)
class ProgramStatus:
    """What the program's state means for the agent's next action; see `Situation`."""

    alive: int = 0
    codes: tuple[int, ...] = ()
    follows: bool = False
    custom: bool = False
    save_due: bool = False
    unfinished: bool = False


def longest_waits(workers: Iterable[Watched]) -> dict[str, float]:
    """Phase → longest wait of any of these workers."""
    longest: dict[str, float] = {}
    for worker in workers:
        for word, seconds in worker.usual.items():
            longest[word] = max(seconds, longest.get(word, 0.0))
    return longest


class Workload:
    """The program on this node: one worker per rank, each reporting for itself. `changed`: a heartbeat is due.

    `parked`: the heartbeat's offer of a warm restart, while one is under way. `cold`: why the last one was impossible.
    """

    def __init__(self, group: WorkerGroup, processes: JobProcesses, code: CodeRecorder) -> None:
        self.changed = False
        self.parked: tuple[int, ...] = ()
        self.cold = ""
        self.grace = False  # Slurm preempts the job, and has sent SIGTERM to its steps
        self._group, self._processes, self.code = group, processes, code

    @property
    def exits(self) -> tuple[WorkerExit, ...]:
        return tuple(worker.exit for worker in self._group.workers.values() if worker.exit)

    @property
    def watched(self) -> Sequence[Watched]:
        """The live workers of the heartbeat."""
        return self._group.alive

    @property
    def outlook(self) -> ProgramStatus:
        return ProgramStatus(alive=len(self._group.alive), codes=tuple(item.code for item in self.exits))

    @property
    def hurried(self) -> bool:
        """Whether the loop should turn as fast as it can."""
        return False

    def prepare(self, generation: int, now: float) -> bool:
        """Called until it returns True; then the node is ready for this generation."""
        del generation, now
        return True

    def start(self, launch: Launch, listener: socket.socket | None, now: float) -> None:
        start_workers(self._group, launch, listener, now)
        self.code.start(None, leads=launch.go.members[0] == launch.node)

    def poll(
        self, now: float, generation: int, peers: Mapping[str, Heartbeat], *, signalled: bool
    ) -> list[WorkerExit]:
        """Take in what has happened, and return the new exits. `signalled`: the time limit is near."""
        del generation, peers, signalled
        self.code.poll()
        for worker in self._group.workers.values():
            worker.output.drain()
            self.changed |= worker.alive and worker.poll(now)
        return self._group.poll()

    def reinstall(self) -> None:
        """What the agent had put into shared memory for the program has been removed."""

    def reset_after_suspension(self, now: float) -> None:
        """The agent has not run for a while."""
        for worker in self.watched:
            worker.reset_after_suspension(now)

    def ask_to_save(self, now: float, *, pause: bool) -> None:
        """Called every turn while the request stands."""
        del pause
        self._group.ask_to_save(now)

    def writing(self, now: float) -> bool:
        """Whether ending the workers now would tear a checkpoint."""
        del now
        return False

    def report(self, now: float) -> Report:
        self._group.memory.mark(now)
        workers = self._group.workers.values()
        beats = tuple(worker.beat(now) for worker in workers)
        return Report(workers=beats, capabilities=_capabilities(workers))

    def usual(self) -> dict[str, float]:
        """Phase → longest wait of any worker here."""
        return longest_waits(self._group.workers.values())

    def end(self, *, warm_for: int = 0) -> None:
        """Kill every process of the generation; `over` tells when they are gone.

        `warm_for`: the next generation, if it may keep the processes that can restart its ranks.
        """
        del warm_for
        self._group.end()

    def over(self) -> bool:
        return self._group.over() and not self._processes.kill_strays(self._group.server)

    def wind_up(self, code: int) -> None:
        """The processes are gone, and the agent is about to write its last heartbeat."""
        del code
        self.code.finish()

    def clear(self) -> None:
        """Forget a generation that is over."""
        self._group.clear()

    def close(self) -> None:
        """The agent leaves."""
        self.clear()
