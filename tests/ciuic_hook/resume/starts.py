"""Starts of one run under a real CheckpointRelay and the real hook, without the rest of the agent."""

import os
import secrets
import shutil
import subprocess
import time
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.progress_module import install_hook, with_hook
from ciuic.agent.command.resume import CheckpointRelay, Resume, prepare_resume
from ciuic.agent.identity import Identity
from ciuic.agent.workers.progress_records import make_page_directory, page_directory
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.manifest import read_resumes
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, Go, create_go, write_control
from ciuic.formats.snapshots.records import SOCKET_VARIABLE
from ciuic.messages import restore_codes
from ciuic.states import ControlPhase
from ciuic.system.files import read_json
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, of_kind
from tests.snapshots import Servers
from tests.waiting import wait_for


class Starts:
    def __init__(self, folder: Path, *, snapshots: bool = False, **checkpoint) -> None:
        self.run = RunDir(path=folder / "runs" / f"resume-{secrets.token_hex(4)}-5384")
        self.work = folder / "project"
        self.work.mkdir(parents=True, exist_ok=True)
        self.attempt = 0
        self.notes: list[str] = []
        self._settings, self._snapshots = checkpoint, snapshots
        self.servers: Servers | None = None
        self.new_attempt()

    def new_attempt(self, **changes) -> None:
        """As after `ciuic resume --set`."""
        if self.attempt:
            self.keeper.end()
        self.attempt, self.generation = self.attempt + 1, 0
        self.run.attempt(self.attempt).path.mkdir(parents=True)
        self._settings |= changes
        job = {"command": ["program"], "workdir": str(self.work)}
        self.config = RunConfig.model_validate(
            {"run": {"steps": 1}, "job": job, "checkpoint": self._settings}
        )
        me = Identity(node="0", index=0, job_id="1", restart=0, host="here", local=True)
        if self.servers is not None:
            self.servers.close()
        self.servers = Servers(self.run, attempt=self.attempt) if self._snapshots else None
        socket = self.servers.environment("0")[SOCKET_VARIABLE] if self.servers else ""
        self.keeper = CheckpointRelay(self.run, self.attempt, self.config, me, self.notes.append, socket)

    def entries(self, kind: Kind) -> list[LedgerEntry]:
        return of_kind(Ledger(self.run).read(), kind)

    @property
    def resumed(self) -> int | None:
        return read_resumes(self.run).get((self.attempt, self.generation))

    @property
    def record(self) -> dict:
        """Of the newest start: its step, tier and fallback."""
        return restore_codes(read_json(self.run.attempt(self.attempt).resume(self.generation)))

    def until(self, condition, *, running: bool = True, seconds: float = 30):
        def polled():
            self.keeper.poll(time.monotonic(), self.generation, running=running)
            return condition()

        return wait_for(polled, seconds=seconds, what=f"the keeper; it said {self.notes}")

    def prepare(self) -> None:
        self.generation += 1
        control = Control(
            attempt=self.attempt, generation=self.generation, phase=ControlPhase.PREPARE, members=("0",)
        )
        write_control(self.run, control)
        if self.servers is not None:
            self.servers.generation(self.generation)

    def restart(self) -> Resume:
        self.prepare()
        self.until(lambda: self.keeper.ready, running=False)
        create_go(self.run, Go(attempt=self.attempt, generation=1, members=("0",), master="here", port=1))
        return prepare_resume(self.run, self.config, self.attempt, self.generation)

    def execute(self, *command: object, failures: bool = False, **variables: str) -> tuple[int, str]:
        """One start, to its end: the exit code and the output. `failures`: parts of the hook may fail."""
        resume = self.restart()
        pages = make_page_directory(self.run, self.attempt, self.generation)
        install_hook(pages.parent / "python")
        environment = {
            **with_hook(
                pages.parent / "python", {**os.environ, "PYTHONPATH": variables.pop("PYTHONPATH", "")}
            ),
            **resume.environment,
            "CIUIC_RANKS": str(pages),
            "CIUIC_RUN_DIR": str(self.run.path),
            "CIUIC_ATTEMPT": str(self.attempt),
            "CIUIC_GENERATION": str(self.generation),
            "CIUIC_NODE": "0",
            **variables,
        }
        log = self.run.path / f"{self.generation}.log"
        arguments = [*map(str, command), *resume.arguments]
        with log.open("w") as output:
            process = subprocess.Popen(
                arguments, cwd=self.work, env=environment, stdout=output, stderr=output
            )
        try:
            self.until(lambda: process.poll() is not None, seconds=1500 if failures else 400)
        finally:
            process.terminate()
            process.wait()
        self.keeper.poll(time.monotonic(), self.generation, running=True)
        print(log.read_text()[-5000:])  # shown if the test fails
        assert failures or " is off in process " not in log.read_text()
        return process.returncode, log.read_text()

    def remove_shared_memory(self) -> None:
        shutil.rmtree(page_directory(self.run, 1, 1).parent, ignore_errors=True)
