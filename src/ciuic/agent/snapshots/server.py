"""The snapshot server: `python -m ciuic.agent.snapshots.server AGENT_PID LISTENER SETTINGS`.

LISTENER is a descriptor. The server reads the agent's commands from stdin and prints its own state, both as JSON lines.
"""

import contextlib
import json
import os
import queue
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence

from ciuic.agent.child import report
from ciuic.agent.snapshots.flush import Flush
from ciuic.agent.snapshots.peers import Peers
from ciuic.agent.snapshots.plan import Plan, Settings
from ciuic.agent.snapshots.replication import Replication
from ciuic.agent.snapshots.restoring import RestoreHandlers
from ciuic.agent.snapshots.serving import Reply, serve, spawn
from ciuic.agent.snapshots.state import State
from ciuic.agent.snapshots.writing import Writing
from ciuic.agent.workers.fork_server import die_with_parent
from ciuic.formats.decoding import from_json
from ciuic.formats.protocol.peers import SERVER
from ciuic.formats.snapshots.report import Mode, SnapshotReport
from ciuic.formats.snapshots.wire import Channel, Fields, same_user
from ciuic.messages import Message
from ciuic_hook.shared.snapshots.names import LARGE

_REPORT_S = 0.25
_MIN_PRESSURE_S, _PRESSURE_S = 0.01, 1.0
_RECENT_S = 10.0  # a kill is judged sooner than this
_LISTEN_AGAIN_S = 5.0


class Server:
    """The snapshot server's request dispatcher. It serves only workers of this user and the current generation."""

    def __init__(self, settings: Settings) -> None:
        self._state = state = State(settings)
        self._peers = peers = Peers(settings, state.progress)
        self._replication = Replication(state, peers)
        self._writing = Writing(state, self._replication)
        self._flush = Flush(state, peers)
        self._restoring = restoring = RestoreHandlers(state, peers)
        self._flushed: list[str] = []
        self._held = (0.0, 0)  # when it last held much memory, and how much
        self._new_plan = threading.Event()
        self._handlers: dict[str, Callable[[Fields], Reply]] = {
            "begin": self._writing.begin,
            "commit": self._writing.commit,
            "sealed": self._writing.sealed,
            "await_off": lambda request: Reply({"reason": state.await_off(request["wait_s"])}),
            "free": self._free,
            "switch_off": self._switch_off,
            "find": restoring.find,
            "open": restoring.open,
        }

    def start(self, listener: socket.socket) -> None:
        spawn(self._accept, listener)
        spawn(self._report)
        spawn(self._watch_memory)
        if self._state.settings.nodes > 1:
            spawn(self._listen)

    def obey(self, command: Fields) -> None:
        if "plan" in command:
            plan = from_json(Plan, command["plan"])
            if plan.generation != self._state.plan.generation:
                self._writing.abandon()
            self._state.follow(plan)
            self._new_plan.set()
        if "verify" in command:
            spawn(self._restoring.verify_ahead, command["verify"])
        if "flush" in command:
            spawn(self._run_flush, command["flush"], command["order"])

    def _run_flush(self, ticket: str, order: str) -> None:
        try:
            self._flush.request(order)
        finally:
            self._flushed.append(ticket)
            self._state.notes.put("")

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection = listener.accept()[0]
            except OSError:  # out of descriptors
                time.sleep(0.1)
                continue
            if same_user(connection):
                spawn(serve, Channel(connection), self._handle, self._state.progress, lambda _: True)
            else:
                connection.close()

    def _handle(self, request: Fields, _: Channel) -> Reply:
        self._state.check_worker(request["generation"], request.get("training", ""))
        return self._handlers[request["op"]](request)

    def _free(self, _: Fields) -> Reply:
        self._state.free()
        return Reply()

    def _switch_off(self, request: Fields) -> Reply:
        reason = Message(request["code"], **request["args"]) if "code" in request else request["reason"]
        self._state.switch_off(reason or Message("snapshot_server.switched_off"))
        self._writing.abandon()
        return Reply()

    def _listen(self) -> None:
        """In a thread of its own, because it writes to the shared file system."""
        address = problem = ""
        while True:
            self._new_plan.wait(_LISTEN_AGAIN_S)
            self._new_plan.clear()
            if (wanted := self._state.plan.address) in {"", address}:
                continue
            try:
                self._peers.listen(wanted)
                address = wanted
            except OSError as error:
                if not problem:
                    problem = Message("snapshot_server.cannot_listen", address=wanted, error=error)
                    self._state.notes.put(problem)

    def _watch_memory(self) -> None:
        wait_s = next_at = 0.0
        while True:
            time.sleep(min(_REPORT_S, max(_MIN_PRESSURE_S, wait_s)))
            if (held := self._state.store.held_bytes) >= LARGE:
                self._held = (time.monotonic(), held)
            with contextlib.suppress(OSError, ValueError):
                wait_s = self._state.avert_oom()
                if time.monotonic() >= next_at:
                    next_at = time.monotonic() + _PRESSURE_S
                    self._state.relieve_pressure()
            if self._state.off:
                self._writing.abandon()

    def _report(self) -> None:
        state, note = self._state, ""
        while True:
            ended = list(self._flushed)  # their notes are in the queue by now
            off = state.off or state.store.freed  # until a later generation has found room
            reason = off or self._replication.problem
            full_folder, needed_bytes = self._flush.export.awaited_room
            current = SnapshotReport(
                mode=Mode.OFF if off else Mode.LOCAL if reason else Mode.ON,
                reason=reason,
                step=state.store.step,
                held_bytes=state.store.held_bytes,
                flushed_bytes=self._flush.export.written_bytes,
                full_folder=full_folder,
                needed_bytes=needed_bytes,
                released_bytes=self._held[1] if off and time.monotonic() - self._held[0] < _RECENT_S else 0,
                near_limit=state.near_limit,
            )
            report(
                report=current.encode() | {SERVER: self._peers.published},
                note=note,
                moved=state.progress.total,
                flushing=self._flush.running > 0,
                flushed=ended if state.notes.empty() else [],
            )
            try:
                note = state.notes.get(timeout=_REPORT_S)
            except queue.Empty:
                note = ""


def main(arguments: Sequence[str]) -> None:
    """Until the agent is gone. Slurm's signals to the job are for the agent to act on."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    agent, listener = map(int, arguments[:2])
    die_with_parent(agent)
    server = Server(Settings(**json.loads(arguments[2])))
    server.start(socket.socket(fileno=listener))
    for line in sys.stdin.buffer:
        server.obey(json.loads(line))
    os._exit(0)  # without waiting for threads


if __name__ == "__main__":
    main(sys.argv[1:])
