"""Agrees on one server that coordinates a flush. The others keep their snapshots unchanged until it has ended."""

import contextlib
import itertools
import threading
from concurrent.futures import Future
from pathlib import Path

from ciuic.agent.snapshots.export import Export
from ciuic.agent.snapshots.peers import Peers
from ciuic.agent.snapshots.serving import Reply, spawn
from ciuic.agent.snapshots.state import State
from ciuic.agent.snapshots.survey import Survey
from ciuic.formats.protocol.memory import EARLY
from ciuic.formats.snapshots.wire import Channel, Fields, SnapshotError
from ciuic.messages import Message, restore_codes, with_codes
from ciuic.system import files, nfs

_ROUNDS = 3  # coordinators that may be lost, one after the other


class Flush:
    """Takes part in an attempt's numbered flushes, one at a time. Whoever claims a number coordinates it."""

    def __init__(self, state: State, peers: Peers) -> None:
        self.export = Export(state, peers)
        self.running = 0
        self._state, self._peers, self._place = state, peers, state.settings.place
        self._outcomes: dict[int, Future[Fields]] = {}  # of the flushes that this server coordinates
        self._last: Fields = {}  # the outcome of the last flush that this server took part in
        self._covered = -1  # the store's count of changes when that began
        self._followed = 0  # its number
        self._one_at_a_time = threading.Lock()
        peers.handlers.update(freeze=self._freeze, outcome=self._outcome)
        state.write_first = self.write_first

    def write_first(self) -> None:
        """Returns at once. The snapshots stay until the newest is written."""

        def write() -> None:
            with frozen:
                self.request(f"{EARLY}g{self._state.plan.generation:04d}")

        if self._state.store.step >= 0:
            (frozen := contextlib.ExitStack()).enter_context(self._state.frozen())
            spawn(write)

    def request(self, order: str) -> None:
        """Returns when the flush has ended, well or not. `order` is the supervisor's; empty if the agent leaves."""
        if not order and not self._needed_before_leaving():
            return
        if order.startswith(EARLY):
            self._state.refresh()
        with self._state.frozen(), self._one_at_a_time:
            self._state.inventory()
            unchanged = self._covered == self._state.store.changes
            if order and order == self._last.get("order"):
                return
            if not unchanged or (order and self._last["failed"]):
                self._take_part(order, 0)

    def _needed_before_leaving(self) -> bool:
        """A spare may leave while the members train. It flushes only if none of them is left to do so."""
        members = self._state.plan.members
        if not self._state.inventory().parts:
            return False
        if self._state.settings.node in members:
            return True
        replies = self._peers.ask_all({node: {"op": "ping"} for node in members})
        return all("error" in reply for reply in replies.values())

    def _take_part(self, order: str, number: int) -> None:
        self.running += 1
        changes = self._state.store.changes
        try:
            outcome = self._follow_or_lead(order, number or self._open_number())
        except (OSError, KeyError, ValueError, SnapshotError) as error:
            outcome = _failure(order, error)
        finally:
            self.running -= 1
        untried = outcome["failed"] and outcome["order"].startswith(EARLY)  # a later one may wait for room
        self._last, self._covered = outcome, -1 if untried else changes
        if outcome["message"]:
            self._state.notes.put(outcome["message"])

    def _open_number(self) -> int:
        return next(number for number in itertools.count(self._followed + 1) if not self._over(number))

    def _over(self, number: int) -> bool:
        return any(map(nfs.exists, (self._place.flush_result(number), self._place.flush_claim(number + 1))))

    def _follow_or_lead(self, order: str, first: int) -> Fields:
        me = self._state.settings.node
        for number in range(first, first + _ROUNDS):
            self._followed, claim = number, self._place.flush_claim(number)
            outcome = self._outcomes[number] = Future()  # before the claim: others may ask at once
            leads, coordinator = self._claim(claim)
            if leads:
                outcome.set_result(self._lead(order, number))
                return outcome.result()
            outcome.set_exception(SnapshotError(Message("snapshot_server.not_coordinator")))
            if coordinator != me:  # else this server's predecessor
                with contextlib.suppress(SnapshotError):
                    return self._peers.ask(coordinator, {"op": "outcome", "number": number, "total": True})
            if (result := files.read_json(self._place.flush_result(number))) is not None:
                return restore_codes(result)
        raise SnapshotError(Message("snapshot_server.no_answer", nodes=coordinator))

    def _claim(self, claim: Path) -> tuple[bool, str]:
        """Whether this server coordinates, and which node does. If the run directory is full, the first member."""
        me = self._state.settings.node
        try:
            nfs.make_directory(claim.parent)
            if files.create_json(claim, {"node": me}):
                return True, me
        except OSError:
            if not nfs.exists(claim):
                first = next(iter(self._state.plan.members), me)
                return first == me, first
        return False, (files.read_json(claim) or {})["node"]

    def _lead(self, order: str, number: int) -> Fields:
        early = order.startswith(EARLY)  # the program runs, and may have needed the memory meanwhile
        try:
            survey = Survey(self._peers, self._state.plan.members)
            survey.collect(self._peers.nodes(), {"op": "freeze", "number": number, "order": order})
            outcome = {
                "order": order,
                "failed": False,
                "message": self.export.run(survey, ordered=bool(order), early=early),
            }
        except Exception as error:  # the other servers wait for an outcome
            outcome = _failure(order, (early and self._state.store.freed) or error)
        with contextlib.suppress(OSError):
            files.replace_json(self._place.flush_result(number), with_codes(outcome))
        return outcome

    def _freeze(self, request: Fields, channel: Channel | None) -> Reply:
        if channel is not None:
            frozen = threading.Event()
            spawn(self._join, request["order"], request["number"], frozen)
            frozen.wait()
        return Reply(self._state.inventory().encode())

    def _join(self, order: str, number: int, frozen: threading.Event) -> None:
        with self._state.frozen():
            self._state.inventory()
            frozen.set()
            with self._one_at_a_time:
                if self._followed < number:
                    self._take_part(order, number)

    def _outcome(self, request: Fields, _: Channel | None) -> Reply:
        if (outcome := self._outcomes.get(request["number"])) is None:  # this server has been restarted
            raise SnapshotError(Message("snapshot_server.not_coordinator"))
        return Reply(outcome.result())


def _failure(order: str, error: Exception | str) -> Fields:
    return {"order": order, "failed": True, "message": Message("snapshot_server.flush_failed", reason=error)}
