"""Starts the process that collects stack traces and device state, and limits how long a restart waits for it."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass

from ciuic.agent.child import Child
from ciuic.agent.containment import contained
from ciuic.agent.diagnostics.collector import Subject, Task
from ciuic.agent.workers.worker import Watched
from ciuic.formats.layout import AttemptDir
from ciuic.formats.protocol.control import Control, Order, OrderKind
from ciuic.system.installation import module_command

DEEP_S = 3.0  # what a recovery from a hang may wait for
DUMP_S = 15.0  # training goes on meanwhile, and may keep every core busy
GLANCE_S = 2.0  # how long the collector has after a crash
_SURVIVORS_AFTER_S = 0.3  # most die of the same crash sooner, or are ended
_SURVIVORS_KEPT_S = 1.0  # how long after a crash a restart may wait for the survivors' stacks
_HOLD_AFTER_CRASH_S = 0.15  # beyond that, for a collector that is as good as done
_PART = "evidence"


@dataclass(kw_only=True)
class _Running:
    child: Child
    deadline: float
    orders: tuple[str, ...]  # none: only a glance


@dataclass(frozen=True, kw_only=True)
class Place:
    """Where this agent's evidence goes, and what its workers have."""

    attempt: AttemptDir
    number: int
    node: str
    gpus: bool
    environment: Mapping[str, str]


class EvidenceCollector:
    """Collects evidence on command and after a crash. One collection runs at a time; later commands wait."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._running: _Running | None = None
        self._done: set[str] = set()
        self._crashed: tuple[int, float] | None = None  # generation, and when it was noticed
        self._collected = 0  # generation whose crash evidence was collected
        self._hold_until: float | None = None
        self._kept_until = float("-inf")

    @property
    def collecting(self) -> bool:
        return self._running is not None

    def run_commands(
        self, control: Control | None, workers: Iterable[Watched], generation: int, now: float
    ) -> list[str]:
        """Start a collection that control.json requests. Returns its id if no worker runs or it failed to start."""
        if control is None or control.attempt != self._place.number:
            return []
        due = [
            order
            for order in control.orders
            if order.kind in OrderKind.looks() and order.id not in self._done
        ]
        if self._running is not None and any(order.kind == OrderKind.EVIDENCE for order in due):
            self._running.deadline = min(self._running.deadline, now + DEEP_S)  # a recovery is waiting
        if not due or self._running is not None:
            return []
        order = due[0]
        with contained(_PART):
            if subjects := _subjects(workers):
                self._start(subjects, generation, now, order)
                return []
        self._done.add(order.id)
        return [order.id]

    def crashed(self, generation: int, now: float) -> None:
        """Note that a worker has failed, for `collect_after_crash`."""
        if self._collected != generation and self._crashed is None:
            self._crashed = (generation, now)
            self._kept_until = now + _SURVIVORS_KEPT_S

    @contained(_PART)
    def collect_after_crash(self, workers: Iterable[Watched], generation: int, now: float) -> None:
        """Collect the surviving workers' stacks and the state of the GPUs, once per generation."""
        if self._crashed is None or self._running is not None:
            return
        # One that has raised an exception is on its way out, and its traceback says where it was.
        subjects = _subjects(worker for worker in workers if not worker.reading.exception)
        if subjects and not self._place.gpus and now - self._crashed[1] < _SURVIVORS_AFTER_S:
            return
        due, self._crashed = self._crashed[0] == generation, None
        if not due or not (subjects or self._place.gpus):
            return
        self._collected = generation
        self._start(subjects, generation, now, None)

    def poll(self, now: float) -> tuple[str, ...]:
        """The ids of the commands that have completed or timed out since the last call."""
        running = self._running
        if running is None:
            return ()
        running.child.reports()
        if not running.child.ended and now < running.deadline:
            return ()
        with contained(_PART):
            running.child.end()
        self._running = self._hold_until = None
        self._done.update(running.orders)
        return running.orders

    def delays_kill(self, now: float) -> bool:
        """Whether the end of the workers should wait for the collector. Bounded, from the first time of asking."""
        if self._running is None:
            return self._crashed is not None and now < self._kept_until
        if self._running.orders:
            self._running.deadline = min(self._running.deadline, now + DEEP_S)
            return True  # `poll` ends it
        if self._hold_until is None:
            self._hold_until = max(now + _HOLD_AFTER_CRASH_S, self._kept_until)
        return now < self._hold_until

    def _start(self, subjects: tuple[Subject, ...], generation: int, now: float, order: Order | None) -> None:
        """A full collection on a command, and a short one without a command, after a crash."""
        directory = self._place.attempt.evidence(generation)
        if order is None:
            why, seconds = "a worker failed", GLANCE_S
        elif order.kind == OrderKind.DUMP:
            directory, why, seconds = directory / order.id, "asked for", max(DUMP_S, DEEP_S)
        else:
            why, seconds = "before the workers are ended", DEEP_S
        task = Task(
            directory=str(directory),
            node=self._place.node,
            attempt=self._place.number,
            generation=generation,
            why=why,
            agent=os.getpid(),
            began=now,
            seconds=seconds,
            deep=order is not None,
            gpus=self._place.gpus,
            workers=subjects,
        )
        child = Child(
            module_command("ciuic.agent.diagnostics.collector"), self._place.environment, group=True
        )
        child.send(asdict(task))
        self._running = _Running(child=child, deadline=now + seconds, orders=(order.id,) if order else ())
        self._hold_until = None


def _subjects(workers: Iterable[Watched]) -> tuple[Subject, ...]:
    return tuple(
        Subject(
            rank=worker.rank,
            pid=worker.process,
            page=str(worker.page_path),
            phase=worker.reading.phase.word,
            step=worker.position.step,
            lines=worker.output.last_lines,
        )
        for worker in workers
        if worker.alive and worker.pid
    )
