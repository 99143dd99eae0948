"""What the threads of a snapshot server share: the generation, the store, and whether it may change."""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from ciuic.agent.snapshots.plan import Plan, Settings
from ciuic.agent.snapshots.serving import Progress
from ciuic.agent.snapshots.sizing import (
    Limit,
    enforced_limits,
    expected_bytes,
    fetch_shortage,
    has_saved,
    is_critical,
    pressure,
    read_limits,
    seconds_to_pressure,
    shortage,
)
from ciuic.agent.snapshots.store import Copy, Store, check_files, position
from ciuic.formats.snapshots.choice import SAVES_OFTEN, Inventory
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import Message, code_of
from ciuic_hook.shared.snapshots.names import LARGE

_PLAN_WAIT_S = 5.0  # a worker may be faster than the agent's message about its generation
_FROZEN_WAIT_S, _FRESH_WAIT_S = 30.0, 10.0
_AFTER_OOM = Message("snapshot_server.after_oom")
_GROWTH = 1.05  # of a part, before it must be admitted again
_NEAR_SHARE = 0.1  # of a limit; more than the margin, since a heartbeat is seconds older than a kill


class NoRoomError(SnapshotError):
    """A fetch would exceed a memory limit, whichever node the file came from."""


class State:
    """The state that the server's threads share. `plan` and `off` change only under its lock.

    `off`: why this generation, or this training of a script, takes no more snapshots.
    `notes`: messages for the node's log. Each is reported at once with the state; an empty one does only that.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.plan = Plan()
        self.store = Store()
        self.progress = Progress()
        self.off = ""
        self.near_limit = False
        self.notes: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._own: dict[int, int] = {}  # rank → admitted bytes of one snapshot
        self._reserves: dict[int, int] = {}  # rank → bytes for its own saves and loads
        self._replicas: dict[int, int] = {}
        self._trainings: set[tuple[int, str]] = set()  # with their generation
        self._frozen = self._hashing = 0
        self._incoming = 0  # bytes of the fetches under way
        self._most_members = 0
        self.write_first: Callable[[], None] = lambda: None  # before a state that has grown is refused
        self._wanted = False  # the ranks are to take a snapshot whenever they can
        self._changed = threading.Condition()

    def follow(self, plan: Plan) -> None:
        with self._changed:
            if plan.generation != self.plan.generation:
                self.off, self._own, self._replicas = "", {}, {}
                if plan.after_oom and not self._frozen:
                    self.store.keep_one()
            self.plan = plan
            self._most_members = max(self._most_members, len(plan.members))
            self._changed.notify_all()

    def check_worker(self, generation: int, training: str = "") -> None:
        """Refuse a worker of another generation. A script's next training may take snapshots again."""
        with self._changed:
            self._changed.wait_for(
                lambda: (self.plan.generation, bool(self.plan.members)) >= (generation, True), _PLAN_WAIT_S
            )
            if generation != self.plan.generation:
                raise SnapshotError(Message("snapshot_server.other_generation", generation=generation))
            if training and (generation, training) not in self._trainings:
                self._trainings.add((generation, training))
                if self.off:
                    self.off, self._own, self._replicas = "", {}, {}

    def check_on(self) -> None:
        if self.off:
            raise SnapshotError(self.off)

    def reserve(
        self, name: str, rank: int, sizes: Mapping[str, int], *, keep: str, replica: bool, reserve: int = 0
    ) -> dict[str, Copy]:
        """Allocated buffers for a rank's part, if there is room."""
        check_files(sizes)
        with self._changed:
            if not self._changed.wait_for(
                lambda: self.off or not self._frozen, 0 if replica else _FROZEN_WAIT_S
            ):
                raise SnapshotError(Message("snapshot_server.frozen"))
            attempt, generation, _ = position(name)
            if attempt != self.settings.attempt or generation < self.plan.generation:
                raise SnapshotError(Message("snapshot_server.outdated", name=name))
            self._reserves[rank] = reserve
            self.admit({rank: sum(sizes.values())}, replica=replica)
            copies = self.store.reserve(name, rank, sizes, keep=keep, replica=replica)
        try:
            for copy in copies.values():
                copy.buffer.allocate(copy.size, self.progress.moved)
        except OSError as error:
            reason = Message("snapshot_server.allocation_failed", node=self.settings.node, error=error)
            if replica:
                self._drop_replicas()
            else:
                self.switch_off(reason)
            raise SnapshotError(reason) from None
        return copies

    def admit(self, parts: Mapping[int, int], *, replica: bool) -> None:
        """Make sure that parts of these ranks and sizes fit. Own parts displace replicas."""
        with self._changed:
            if (
                not replica
                and code_of(self.off) == "snapshot_server.no_room"
                and parts.keys() - self._own.keys()
            ):
                self._own.update(parts)  # ranks differ in size, so each one corrects the estimate
                self.off = self._shortage() or self.off
            self.check_on()
            admitted = self._replicas if replica else self._own
            if all(size <= admitted.get(rank, -1) * _GROWTH for rank, size in parts.items()):
                return
            admitted.update(parts)
            if not self._frozen:
                self.store.drop_borrowed()  # a step is complete, so all ranks have loaded
            reason = self._shortage()
            if reason and self._replicas:
                self._drop_replicas()
                reason = reason if replica else self._shortage()
            if reason and not replica:
                self.write_first()
                self.switch_off(reason)
            if reason:
                raise SnapshotError(reason)

    @contextlib.contextmanager
    def room_to_fetch(self, name: str, size: int) -> Iterator[None]:
        """Room for a file of the snapshot to resume from, if need be at the cost of the other snapshot."""
        with self._changed:
            reason = self._fetch_shortage(size)
            if reason and not self._frozen:
                self.store.keep_only(name)
                reason = self._fetch_shortage(size)
            if reason:
                raise NoRoomError(reason)
            self._incoming += size
        try:
            yield
        finally:
            with self._changed:
                self._incoming -= size

    def relieve_pressure(self) -> None:
        """Give memory back before the OOM killer acts.

        Fetched files go first, then the replicas, the older snapshot, and the newest once it is written.
        """
        held = self.store.held_bytes
        self._relieve(read_limits(self.settings, held) if held else [], held, urgent=False)

    def avert_oom(self) -> float:
        """The same for the kernel's limits alone, which are quick to read. Returns the seconds to the next check."""
        held, limits = self.store.held_bytes, enforced_limits()
        self.near_limit = any(limit.left < limit.total * _NEAR_SHARE for limit in limits)
        if held >= LARGE:
            self._relieve(limits, held, urgent=is_critical(limits, held))
        grows = not self.off and sum(self._own.values()) >= LARGE
        return seconds_to_pressure(limits, held) if held >= LARGE or grows else float("inf")

    def _relieve(self, limits: list[Limit], held: int, *, urgent: bool) -> None:
        if not (reason := pressure(limits, self.settings.node, held)):
            return
        reason = _AFTER_OOM if self.plan.after_oom else reason
        with self._changed:
            # If a smaller size fails before its first snapshot, the full size needs the one that it resumed from.
            on_trial = (
                len(self.plan.members) < self._most_members and not self._own and not self.plan.flush_since
            )
            if self._frozen:
                if urgent and self.plan.running and not on_trial:  # the write fails, and the training goes on
                    self.switch_off(reason)
                    self.store.clear(self.off)
                    self.notes.put(Message("snapshot_server.write_abandoned"))
            elif not (self.store.drop_borrowed() or on_trial or self._drop_replicas()):
                halved = self.store.keep_one()
                if self._own or not halved:  # else a restart is loading, and that may be enough for it
                    self.write_first()
                    self.switch_off(reason)

    def await_off(self, wait_s: float) -> str:
        """A rank asks once it has loaded, and before it reads its state for a snapshot."""
        with self._changed:
            if self.plan.after_oom and not self.off:
                self.write_first()
                self.switch_off(_AFTER_OOM)
            return self._changed.wait_for(lambda: self.off, wait_s)

    def free(self) -> None:
        """The program saves more often than a snapshot is due. The next one must be admitted again."""
        with self._changed:
            if not (self.off or self._frozen):
                self._own, self._replicas = {}, {}
                self.store.clear(Message(SAVES_OFTEN))

    def switch_off(self, reason: str) -> None:
        with self._changed:
            self.off = self.off or reason
            self._changed.notify_all()
            if not self._frozen:
                self.store.clear(self.off)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """No snapshot is given up in this block."""
        with self._changed:
            self._frozen += 1
        try:
            yield
        finally:
            with self._changed:
                self._frozen -= 1
                self._changed.notify_all()
                if self.off:
                    self.switch_off(self.off)

    def refresh(self) -> None:
        """Wait for two more snapshots: a second one begins only when the first is complete on all nodes."""
        with self._changed:
            steps, self._wanted, until = {self.store.step}, True, time.monotonic() + _FRESH_WAIT_S
            while len(steps) < 3 and not self.off and self._changed.wait(until - time.monotonic()):
                steps.add(self.store.step)
            self._wanted = False

    def count_hashing(self, change: int) -> None:
        """Committed parts that have no checksums yet."""
        with self._changed:
            self._hashing += change
            self._changed.notify_all()

    def inventory(self) -> Inventory:
        """With every part that has been committed so far."""
        with self._changed:
            self._changed.wait_for(lambda: not self._hashing)
            return self.store.inventory()

    def _shortage(self) -> str:
        if self.plan.after_oom:
            return _AFTER_OOM
        reserve = sum(self._reserves.get(rank, 0) for rank in self._own)
        held, own, replicas = self.store.held_bytes, sum(self._own.values()), sum(self._replicas.values())
        settings, limits = self.settings, read_limits(self.settings, held)
        expected = expected_bytes(settings, self._own.values(), self._replicas.values())
        reason = shortage(
            limits, settings, own=own, replicas=replicas, held=held, expected=expected, reserve=reserve
        )
        if reason and settings.background and has_saved(settings, self.plan.generation):
            settings = replace(settings, background=False)
            # The advice is for the next job, which has no such copy yet.
            return shortage(limits, settings, own=own, replicas=replicas, held=held) and reason
        return reason

    def _fetch_shortage(self, size: int) -> str:
        held = self.store.held_bytes
        limits = read_limits(self.settings, held)
        return fetch_shortage(limits, self.settings, incoming=self._incoming + size, held=held)

    def _drop_replicas(self) -> bool:
        with self._changed:
            self._replicas.clear()
            return not self._frozen and self.store.drop_replicas()
