"""Snapshot servers of several nodes on one run directory, without agents."""

import os
import secrets
import signal
import threading
from dataclasses import asdict, replace
from pathlib import Path

from ciuic.agent.child import Child
from ciuic.agent.snapshots.plan import Plan, Settings
from ciuic.agent.snapshots.service import start_server
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.peers import SERVER
from ciuic.formats.snapshots.records import SOCKET_VARIABLE
from ciuic.formats.snapshots.report import Mode, SnapshotReport
from ciuic.messages import restore_codes
from tests.waiting import wait_for


class Servers:
    """Nodes "0", "1", ...; a context manager. Call `generation` before each start of workers.

    `settings` are fields of `Settings`, such as limit_bytes or replicate. Servers die with the thread that made them.
    """

    def __init__(self, run: RunDir, nodes: int = 1, *, attempt: int = 1, **settings) -> None:
        run.attempt(attempt).path.mkdir(parents=True, exist_ok=True)
        self.run, self.nodes = run, [str(number) for number in range(nodes)]
        self.notes: dict[str, list[str]] = {node: [] for node in self.nodes}
        self.plan = Plan()
        self._settings = Settings(run_dir=str(run.path), attempt=attempt, node="", nodes=nodes, **settings)
        self._addresses = {node: f"ciuic-test-{secrets.token_hex(8)}" for node in self.nodes}
        self._servers: dict[str, Child] = {}
        self._last: dict[str, dict] = {}
        self._lock, self._closed = threading.RLock(), threading.Event()
        for node in self.nodes:
            self.start(node)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.close()

    def generation(self, number: int, members=None, **plan) -> None:
        """Tell all live servers, as their agents would. By default all live nodes are members."""
        members = tuple(members or sorted(self._servers))
        spares = tuple(node for node in sorted(self._servers) if node not in members)
        self.plan = Plan(generation=number, members=members, spares=spares, address="127.0.0.1", **plan)
        for node in list(self._servers):
            self._send(node, {"plan": asdict(self.plan)})
        if len(self.nodes) > 1:
            published = self._settings.place.snapshot_servers
            wait_for(lambda: all((published / node).exists() for node in self._servers), what="addresses")

    def environment(self, node: str) -> dict[str, str]:
        """What a worker on this node needs in the current generation."""
        return {SOCKET_VARIABLE: self._addresses[node], "CIUIC_GENERATION": str(self.plan.generation)}

    def start(self, node: str, **settings) -> None:
        """An empty server; also after `kill`."""
        (self._settings.place.snapshot_servers / node).unlink(missing_ok=True)
        with self._lock:
            chosen = replace(self._settings, node=node, **settings)
            self._servers[node] = start_server(chosen, self._addresses[node])
        self._send(node, {"plan": asdict(self.plan)})

    def kill(self, node: str) -> None:
        """The node is lost."""
        with self._lock:
            server = self._servers.pop(node)
            self._last.pop(node, None)
        os.kill(server.pid, signal.SIGKILL)
        os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)
        server.end()

    def pid(self, node: str) -> int:
        return self._servers[node].pid

    def report(self, node: str) -> SnapshotReport:
        """The last one, up to a quarter of a second old."""
        fields = restore_codes(wait_for(lambda: self._last.get(node), what="a report")["report"])
        known = {name: value for name, value in fields.items() if name != SERVER}
        return SnapshotReport(**{**known, "mode": Mode(fields["mode"])})

    def flush(self, nodes=None, *, order: str | None = None, wait: bool = True) -> None:
        """As on the supervisor's order; with `order=""` as before these nodes' agents leave."""
        ticket, nodes = secrets.token_hex(4), list(nodes or self._servers)
        for node in nodes:
            self._send(node, {"flush": ticket, "order": ticket if order is None else order})
        for node in nodes if wait else ():
            wait_for(
                lambda node=node: ticket in self._last.get(node, {}).get("flushed", ()), what="the flush"
            )

    def files(self, node: str, file: str = "") -> list[Path]:
        """The server's memory files with this name, of all snapshots; all of them without a name."""
        return memory_files(self.pid(node), file)

    def damage(self, node: str, file: str, containing: bytes = b"") -> None:
        """Flip a bit in this node's copies of the file; only in those that hold the given bytes."""
        paths = [path for path in self.files(node, file) if containing in path.read_bytes()]
        assert paths
        for path in paths:
            with path.open("r+b") as opened:
                middle = path.stat().st_size // 2
                os.pwrite(opened.fileno(), bytes([os.pread(opened.fileno(), 1, middle)[0] ^ 1]), middle)

    def close(self) -> None:
        self._closed.set()
        self._reader.join()
        for node in list(self._servers):
            self.kill(node)

    def _send(self, node: str, command: dict) -> None:
        with self._lock:
            self._servers[node].send(command)

    def _read(self) -> None:
        while not self._closed.wait(0.02):
            with self._lock:
                for node, server in self._servers.items():
                    for line in server.reports():
                        self.notes[node] += filter(None, [line["note"]])
                        self._last[node] = line


def memory_files(pid: int, file: str = "") -> list[Path]:
    """The snapshot files that a process has open, as paths under /proc."""
    found = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        try:
            target = str(path.readlink())
            if not path.lstat().st_mode & 0o200:  # a second, read-only descriptor on its way to a rank
                continue
        except FileNotFoundError:
            continue
        if target.startswith(f"/memfd:ciuic-snapshot:{file} " if file else "/memfd:ciuic-snapshot:"):
            found.append(path)
    return found
