"""What the agent does for a custom script's checkpoints: the arguments of a restart, and their protection."""

import functools
import queue
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ciuic.agent.command.checkpoints.arguments import arguments_for
from ciuic.agent.command.checkpoints.ledger import Ledger, SharedMemoryLedger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.agent.command.checkpoints.trust import Finiteness
from ciuic.agent.identity import Identity
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_control, read_go
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.messages import Message
from ciuic.system import nfs
from ciuic_hook.shared.programs import Found
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, newest, of_kind, resume_point
from ciuic_hook.shared.training.choice import Rules

VARIABLE = "CIUIC_CHECKPOINT"
_SCAN_S = 0.2
_SCAN_SHARE = 0.02  # of a core, for a pattern that walks many folders
_SLOWEST_SCAN_S = 2.0
_IDLE_SCAN_S = 3.0  # on a cluster, where each scan is a request to the file server
_FILL_S = 2.0
_PEERS_S = 60.0  # a node that needs longer to end its ranks will not take part anyway
_END_S = 20.0
_CLEAN_UP_S = 300.0
_RELAYED = 100  # entries in one turn while the job runs: each is synced, and heartbeats wait meanwhile
_ledger_of = functools.lru_cache(maxsize=1)(Ledger)  # for the main thread, which may ask each turn


@dataclass(frozen=True, kw_only=True)
class Resume:
    """What a start adds to the command and its environment."""

    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    step: int = field(default=0, compare=False)  # 0: unknown
    refusal: str = ""  # why the program must not start


def prepare_resume(run: RunDir, config: RunConfig, attempt: int, generation: int) -> Resume:
    """The same on every node: the first one has recorded its choice before it reported ready."""
    entries = _ledger_of(run).read()
    chosen = newest((item for item in entries if item.at == (attempt, generation)), Kind.RESTART)
    rules = Rules((attempt, generation), finite_only=not alerts_only(config))
    chosen = chosen or resume_point(entries, of_kind(entries, Kind.SAVED), rules, lambda *_: True)[0]
    if chosen is None or not chosen.path:
        return Resume()
    for directory in (Path(chosen.path).parent, Path(chosen.path)):
        nfs.refresh(directory)  # another node may have put it back
    save = next((item for item in of_kind(entries, Kind.SAVED) if item.name == chosen.save), chosen)
    arguments, refusal = arguments_for(save, run, config)
    step = 0 if chosen.rewritten else chosen.step or 0
    return Resume(arguments=arguments, environment={VARIABLE: chosen.path}, step=step, refusal=refusal)


class CheckpointRelay:
    """Relays the hook's reports. The first node also runs the `CheckpointProtector`, in one background thread."""

    def __init__(
        self,
        run: RunDir,
        attempt: int,
        config: RunConfig,
        me: Identity,
        tell: Callable[[str], None],
        snapshot_socket: str = "",
    ) -> None:
        self._run, self._attempt, self._config, self._me, self._tell = run, attempt, config, me, tell
        self._mailbox = (
            SharedMemoryLedger(run, attempt, config, me.node, snapshot_socket) if config.job.command else None
        )
        self._notes: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._generation = 0
        self._idle_in = 0  # the newest generation before which this node's processes were gone
        self._prepared = 0
        self._started = 0
        self._filled_at = 0.0
        self._error = ""
        self._thread: threading.Thread | None = None
        self._stop, self._wake = threading.Event(), threading.Event()
        self._ending = self._completed = False
        self.finiteness = (0, Finiteness())  # the newest generation that has started, and its state
        self.peers: Mapping[str, Heartbeat] = {}

    @property
    def ready(self) -> bool:
        """Whether the generation may start."""
        return self._mailbox is None or 0 < self._generation == self._prepared

    def poll(self, now: float, generation: int, *, running: bool = False) -> None:
        """Call it each turn. `running`: a process of the job may be alive on this node."""
        if self._mailbox is None:
            return
        self._generation = generation
        try:
            if self._mailbox.empty(_RELAYED if running and not self._ending else None):
                self._wake.set()
            self._advance(self._mailbox, now, running=running)
        except (OSError, ValueError) as error:  # tried again next turn
            self._report(error)
        while not self._notes.empty():
            self._tell(self._notes.get())

    def _describe(self, found: Found) -> None:
        """Record what program this is, on the first node."""
        if self._mailbox is not None and self._leads(self._generation):
            Ledger(self._run).add(
                LedgerEntry(Kind.PROGRAM, self._attempt, self._generation, source=found._asdict())
            )
            self._mailbox.fill(self._generation)

    def refill(self) -> None:
        """The mailbox has been removed."""
        if self._mailbox is not None and self._generation:
            self._mailbox.fill(self._generation)

    def end(self, *, completed: bool = False) -> None:
        """After the job's processes are gone. A copy that takes long is left to the next attempt."""
        if self._mailbox is None:
            return
        self._ending = True
        self.poll(self._filled_at, self._generation, running=self._idle_in < self._generation)
        self._completed = completed
        self._stop.set()
        self._wake.set()
        if self._thread is not None:
            self._thread.join(_CLEAN_UP_S if completed else _END_S)
        while not self._notes.empty():
            self._tell(self._notes.get())
        self._mailbox.remove()
        self._mailbox = None

    def _advance(self, mailbox: SharedMemoryLedger, now: float, *, running: bool) -> None:
        generation = self._generation
        if self._idle_in < generation:
            if running:
                return
            mailbox.fill(generation)
            self._idle_in = generation
            if self._thread is None and not self._leads(generation):
                self._prepared = generation
            else:
                self._start_thread()
        elif running and self._started < generation:
            mailbox.fill(generation)  # what other nodes reported last
            self._started = generation
            if self._leads(generation):  # in place of a first node that left before the start
                self._start_thread()
        elif self._config.job.launch_mode == "once" and now - self._filled_at >= _FILL_S:
            self._filled_at = now  # ranks appear here without this agent starting them
            mailbox.fill(generation, periodic=True)

    def _members(self, generation: int) -> tuple[str, ...]:
        found = read_go(self._run, self._attempt, 1) if generation == 1 else read_control(self._run)
        return found.members if found else ()

    def _leads(self, generation: int) -> bool:
        members = self._members(generation)
        return members[0] == self._me.node if members else self._me.index == 0

    def _start_thread(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="checkpoints", daemon=True)
            self._thread.start()
        self._wake.set()

    def _report(self, error: Exception) -> None:
        if str(error) != self._error:
            self._error = str(error)
            self._notes.put(Message("resume.keeper_failed", error=self._error))

    def _work(self) -> None:
        protector = CheckpointProtector(
            self._run, self._last_start(), self._config, self._notes.put, self._known
        )
        handled, leads, pause = self._prepared, True, 0.0
        while self._sleep(pause):
            generation, began = self._idle_in, time.thread_time()
            try:
                if handled < generation:
                    leads = self._leads(generation)
                    if leads and protector.has_checkpoints:
                        self._await_peers(generation)
                    if not leads or protector.prepare((self._attempt, generation)):
                        self._prepared = generation
                    handled = generation
                    protector.separate()
                elif leads and self._prepared == self._generation:
                    protector.watch()
            except (OSError, ValueError) as error:
                self._report(error)
            pause = min(max(_SCAN_S, (time.thread_time() - began) / _SCAN_SHARE), _SLOWEST_SCAN_S)
            pause = pause if self._me.local or protector.saving else _IDLE_SCAN_S
        if leads:
            self._leave(protector)

    def _leave(self, protector: CheckpointProtector) -> None:
        try:
            if self._prepared == self._generation:
                protector.leave()
            if self._completed:
                protector.clean_up()
            protector.put_back(completed=self._completed)
        except OSError as error:
            self._report(error)

    def _known(self) -> Finiteness:
        generation, known = self.finiteness
        return known if generation == self._prepared else Finiteness()

    def _sleep(self, seconds: float) -> bool:
        """Until the next scan or restart; false when the agent leaves."""
        self._wake.wait(seconds)
        self._wake.clear()
        return not self._stop.is_set()

    def _last_start(self) -> tuple[int, int]:
        """The generation that wrote whatever is not recorded yet."""
        if self._prepared:
            return (self._attempt, self._prepared)
        restart = newest(Ledger(self._run).read(), Kind.RESTART)
        return restart.at if restart else (max(1, self._attempt - 1), 1)

    def _await_peers(self, generation: int) -> None:
        """Ranks on other nodes may still be writing, and their agents may hold reports."""
        deadline = time.monotonic() + _PEERS_S
        for node in self._members(generation)[1:] if generation > 1 else ():
            while time.monotonic() < deadline and self._generation == generation:
                beat = self.peers.get(node)
                if (beat is not None and beat.ready_for >= generation) or self._stop.wait(0.01):
                    break
