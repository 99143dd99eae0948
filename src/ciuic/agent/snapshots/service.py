"""The agent's end of the snapshot server: keeps it running and informed, and asks for flushes."""

import json
import os
import secrets
import select
import socket
from collections.abc import Callable, Mapping
from dataclasses import asdict

from ciuic.agent.child import Child
from ciuic.agent.containment import contained
from ciuic.agent.decide import Action, Leave, Situation, Wait
from ciuic.agent.heartbeat import Reporter
from ciuic.agent.identity import Identity
from ciuic.agent.network import Link
from ciuic.agent.snapshots.plan import Plan, Settings
from ciuic.agent.snapshots.rules import ending_of, plan_of
from ciuic.agent.startup.common_network import towards
from ciuic.config import RunConfig
from ciuic.config.memory.request import bytes_per_node
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.snapshots.preservation import Ending, SnapshotDisposition, fate
from ciuic.formats.snapshots.records import SOCKET_VARIABLE
from ciuic.formats.snapshots.report import SNAPSHOTS, Mode, SnapshotReport
from ciuic.formats.snapshots.wire import Fields
from ciuic.messages import Message, restore_codes, with_codes
from ciuic.messages.compose import clip, edited
from ciuic.system.installation import module_command

_SILENCE_S = 30.0  # the server reports several times a second
_STALL_S = 180.0  # of a flush; longer than the servers wait for each other
_MAX_RESTART_S = 60.0
_PROMPT_RESTART_S = 5.0  # a longer delay is reported as a lasting problem
_STABLE_S = 600.0  # a server that has run for so long is restarted at once
_MAX_REASON, _MAX_PATH = 400, 200
_MAX_TURN_S = 1.0  # a longer gap is the agent's own


def settings_of(run: RunDir, attempt: int, config: RunConfig, me: Identity) -> Settings | None:
    """None if the job takes no snapshots."""
    script = bool(config.job.command)
    if not config.checkpoint.memory or (
        script and not (config.monitor.hook and config.checkpoint.resume == "auto")
    ):
        return None
    nodes = config.job.nodes + config.job.spare_nodes
    return Settings(
        run_dir=str(run.path),
        attempt=attempt,
        node=me.node,
        nodes=nodes,
        replicate=config.checkpoint.memory_replicate,
        background=config.checkpoint.background and not script,
        limit_bytes=int(config.checkpoint.memory_limit_gb * 1e9),
        requested_bytes=0 if me.local else requested_bytes(os.environ),
        sharers=nodes if me.local else 1,
        ranks_per_node=config.job.ranks_per_node,
        cpu_cores=config.checkpoint.memory_cpu_cores,
        network_share=config.checkpoint.memory_network_share,
        on_demand=script,
        room_wait_s=config.checkpoint.disk_full_wait_s,
    )


def requested_bytes(environment: Mapping[str, str]) -> int:
    """The memory that Slurm has granted the job on this node; 0 if that is all of it, or unknown."""

    def number(name: str) -> int:
        value = environment.get(name, "")
        return int(value) if value.isdecimal() else 0

    units = {"mem": "NODE", "mem-per-cpu": "CPU", "mem-per-gpu": "GPU"}
    options = {option: environment.get(f"SLURM_MEM_PER_{unit}", "") for option, unit in units.items()}
    return bytes_per_node(options, cpus=number("SLURM_CPUS_ON_NODE"), gpus=number("SLURM_GPUS_ON_NODE"))


def start_server(settings: Settings, address: str, waiting: socket.socket | None = None) -> Child:
    """Workers can connect to `address`, an abstract Unix socket, at once. `waiting`: it listens there already."""
    with waiting or _listen(address) as listener:
        arguments = (os.getpid(), listener.fileno(), json.dumps(asdict(settings)))
        command = module_command("ciuic.agent.snapshots.server", *arguments)
        return Child(command, keep=[listener.fileno()], errors=True)


def _listen(address: str) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("\0" + address)
        listener.listen(1024)
        return listener.dup()


class SnapshotService:
    """Runs the snapshot server. Each flush is requested once; without a server it counts as done at once.

    `variables` tell the trainer where the server is. A script's hook gets `script_socket` through the mailbox.
    """

    def __init__(
        self,
        settings: Settings | None,
        reporter: Reporter,
        tell: Callable[[str], None],
        mask: Callable[[str], str],
    ) -> None:
        self._settings = settings
        self._address = f"ciuic-snapshots-{secrets.token_hex(16)}"
        self.variables = {SOCKET_VARIABLE: self._address} if settings and not settings.on_demand else {}
        self.script_socket = self._address if settings and settings.on_demand else ""
        self._reporter, self._tell, self._mask = reporter, tell, mask
        self._server: Child | None = None
        self._plan: Plan | None = None
        self._start_at = self._restart_s = 0.0
        self._turned_at = self._silent_s = self._stalled_s = 0.0
        self._moved = 0
        self._mode: tuple[str, str] = (Mode.ON, "")
        self._asked: set[str] = set()
        self._pending: dict[str, str] = {}  # ticket → the order's id, if it has one
        self._flushing = self._holds_any = False
        self._verified = 1  # the newest generation for which the server was told to verify
        self._waiting = _listen(self._address) if settings and settings.on_demand else None

    def delays_action(self, situation: Situation, action: Action, link: Link, now: float) -> bool:
        """Called every turn, before the action. True if that must wait for a flush."""
        with contained("snapshot server"):
            if self._waiting is None or self._is_wanted(situation):
                self._poll(now)
            self._inform(situation, link)
            for order in situation.orders.orders if situation.orders else ():
                if order.kind == OrderKind.FLUSH:
                    self._ask(f"order {order.id}", order.id)
            leaves, outcome = isinstance(action, Leave), fate(ending := ending_of(situation, action))
            if outcome is SnapshotDisposition.WRITE:  # after an early flush, the workers may have gone on
                self._ask(f"generation {situation.generation}{', leaving' * leaves}", "")
            if leaves and outcome is SnapshotDisposition.KEEP:  # it is not yet known what a SIGTERM means
                return self._holds_any
            ends = leaves or (isinstance(action, Wait) and action.done is not None)
            busy = bool(self._pending) or self._flushing
            return ends and busy and self._stalled_s <= _STALL_S and ending is not Ending.CANCELLED
        return False

    @contained("snapshot server")
    def end(self) -> None:
        server, self._server, self._plan, self._flushing = self._server, None, None, False
        self._finish(list(self._pending))
        if server is not None:
            server.end()
        if self._waiting is not None:
            self._waiting.close()
            self._waiting = None

    def _is_wanted(self, situation: Situation) -> bool:
        """A rank has connected, or another node has a server, which may send replicas."""
        assert self._waiting is not None
        pending = select.poll()
        pending.register(self._waiting, select.POLLIN)
        return bool(pending.poll(0)) or any(SNAPSHOTS in beat.health for beat in situation.peers.values())

    def _poll(self, now: float) -> None:
        turn_s, self._turned_at = min(_MAX_TURN_S, now - self._turned_at), now
        if self._server is None:
            if self._settings is not None and now >= self._start_at:
                self._start(self._settings, now)
            return
        self._silent_s += turn_s
        self._stalled_s = self._stalled_s + turn_s if self._pending or self._flushing else 0.0
        for line in self._server.reports():
            self._hear(line)
        if self._server.ended:
            self._lost(self._server.last_words, now)
        elif self._silent_s > _SILENCE_S:
            self._lost(Message("snapshot_server.silent", seconds=_SILENCE_S), now)
        elif self._pending and self._stalled_s > _STALL_S:
            self._tell(Message("snapshot_server.flush_stalled", seconds=_STALL_S))
            self._finish(list(self._pending))

    def _start(self, settings: Settings, now: float) -> None:
        waiting, self._waiting, self._silent_s = self._waiting, None, 0.0
        try:
            self._server = start_server(settings, self._address, waiting)
        except OSError as error:
            self._lost(str(error), now)

    def _lost(self, why: str, now: float) -> None:
        self.end()
        if now - self._start_at > _STABLE_S:
            self._restart_s = 0.0
        reason = Message("snapshot_server.exited", reason=why)
        if self._restart_s > _PROMPT_RESTART_S:
            reason = Message("snapshot_server.keeps_exiting", reason=why, seconds=self._restart_s)
        self._start_at = now + self._restart_s
        self._restart_s = min(_MAX_RESTART_S, 2 * self._restart_s or 1.0)
        self._show(SnapshotReport(mode=Mode.OFF, reason=reason).encode())

    def _hear(self, line: Fields) -> None:
        self._silent_s, self._flushing = 0.0, line["flushing"]
        if line["moved"] != self._moved:
            self._moved, self._stalled_s = line["moved"], 0.0
        if line["note"]:
            self._tell(line["note"])
        self._show(line["report"])
        self._finish(line["flushed"])

    def _show(self, report: Fields) -> None:
        """Only a new mode asks for a heartbeat at once."""
        mode, reason = report["mode"], clip(edited(restore_codes(report)["reason"], self._mask), _MAX_REASON)
        changed, self._mode = (mode, reason) != self._mode, (mode, reason)
        self._holds_any = report["step"] >= 0
        if "full_folder" in report:
            report = {**report, "full_folder": self._mask(report["full_folder"])[-_MAX_PATH:]}
        self._reporter.health(SNAPSHOTS, with_codes({**report, "reason": reason}), urgent=changed)
        if changed and mode == Mode.ON:
            self._tell(Message("snapshot_server.on_again"))
        elif changed:
            self._tell(Message("snapshot_server.off", reason=reason) if mode == Mode.OFF else reason)

    def _inform(self, situation: Situation, link: Link) -> None:
        start = situation.start
        plan = plan_of(situation, towards(link, start.master)[0].address if start else "")
        if self._server is not None and plan != self._plan:
            self._plan = plan
            self._server.send({"plan": asdict(plan)})
        if self._server is not None and self._verified < plan.generation:
            self._verified = plan.generation
            if not plan.flush_since:
                self._server.send({"verify": plan.generation})

    def _ask(self, ticket: str, order: str) -> None:
        if ticket in self._asked:
            return
        self._asked.add(ticket)
        self._pending[ticket], self._stalled_s = order, 0.0
        if self._server is None:
            self._finish([ticket])
        else:
            self._server.send({"flush": ticket, "order": order})

    def _finish(self, tickets: list[str]) -> None:
        orders = [self._pending.pop(ticket, "") for ticket in tickets]
        self._reporter.orders_done(filter(None, orders))
