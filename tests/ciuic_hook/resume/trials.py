"""A sweep in this process, with the real hook, mailbox and guardian. The test decides when the agent polls."""

import contextlib
import os
import secrets
import shutil
from pathlib import Path
from unittest.mock import Mock

from ciuic.agent.command.checkpoints.ledger import SharedMemoryLedger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.agent.workers.progress_records import page_directory
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.resume.run_context import RunContext, in_framework
from ciuic_hook.resume.selection import choose
from ciuic_hook.shared.saves.ledger import Kind, Settings, mailbox


class PrunedError(Exception):
    pass


class Trials:
    def __init__(self, folder: Path, monkeypatch):
        self.run = RunDir(path=folder / f"trials-{secrets.token_hex(4)}")
        self.run.attempt(1).path.mkdir(parents=True)
        self.out, self.generation, self.notes, self._patch = folder / "out", 0, [], monkeypatch
        config = RunConfig.model_validate({"job": {"command": ["program"], "workdir": str(folder)}})
        self.memory = page_directory(self.run, 1, 1).parent
        self.mailbox = SharedMemoryLedger(self.run, 1, config, "0")
        self.guardian = CheckpointProtector(self.run, (1, 1), config, self.notes.append)
        monkeypatch.setenv("CIUIC_RUN_DIR", str(self.run.path))
        monkeypatch.setenv("CIUIC_ATTEMPT", "1")
        monkeypatch.setattr("ciuic_hook.resume.saves.watch", Mock(broken=False))
        checker = Mock(saved={}, unrestored=[], **{"conclude.return_value": None, "read.return_value": {}})
        monkeypatch.setattr("ciuic_hook.resume.coordinator.Checker", lambda *_: checker)
        monkeypatch.setattr("atexit.register", lambda *_: None)
        monkeypatch.setattr("ciuic_hook.resume.run_context.exit_with_note", self._refuse)
        self.restart()

    def restart(self):
        self.mailbox.empty()
        self.generation += 1
        self._patch.setenv("CIUIC_GENERATION", str(self.generation))
        assert self.guardian.prepare((1, self.generation))
        self.mailbox.fill(self.generation)
        self.new_process()

    def new_process(self):
        self.job = RunContext(mailbox(str(self.memory), "0"), Settings())

    def poll(self):
        self.mailbox.empty()
        self.guardian.watch()

    def begin(self, name, folder=None) -> ResumeCoordinator:
        ranks, folder = self.job.next_ranks(0, 1), str(self.out / str(folder or name))
        start = self.job.entry(Kind.STARTED, framework="trainer", folder=folder, signature=str(name))
        training = ResumeCoordinator(self.job, ranks, choose(self.job, ranks, start, lambda: None), Mock())
        training.began(training.source.step if training.source else 0)
        return training

    def save(self, training, folder, step=2) -> Path:
        path = self.out / str(folder) / f"checkpoint-{step}"
        training.saves.before_save(str(path))
        path.mkdir(parents=True, exist_ok=True)
        (path / "weights").write_bytes(os.urandom(70_000))
        (path / "state").write_text(str(step))
        training.saves.saved(str(path), step)
        return path

    def train(self, name, folder=None, end="finished") -> bool:
        """Whether it was resumed. `end`: finished, pruned, exited or killed."""
        training = self.begin(name, folder)
        with contextlib.suppress(PrunedError, SystemExit), in_framework(self.job):
            if training.source is None:
                self.save(training, folder or name)
            if end in {"pruned", "exited"}:
                raise PrunedError if end == "pruned" else SystemExit
        if end == "finished":
            training.saves.finished(2)
        return training.source is not None

    def delete(self, folder=""):
        shutil.rmtree(self.out / str(folder))

    def copies(self) -> int:
        return len(list(self.run.path.glob("protected/**/weights")))

    def _refuse(self, _code, text):
        raise AssertionError(text)
