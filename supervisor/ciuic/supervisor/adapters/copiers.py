"""The copier processes of one run: at most one a kind, started when a copy is due, forgotten when it ends."""

import os
import subprocess
import time
from collections.abc import Callable, Iterable

from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.messages import Message
from ciuic.replicas.report import read_report
from ciuic.replicas.target import Kind, wanted
from ciuic.supervisor.adapters.readers.checkpoints import CheckpointReader, ResumeReader
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.replication.__main__ import BUSY
from ciuic.supervisor.replication.copier import died
from ciuic.system.installation import HOME, module_command

_OWN_WORD = {0, 1, BUSY}  # exit codes with which the copier has said everything itself


def made(config: RunConfig) -> tuple[Kind, ...]:
    """The copies that a supervisor makes of this run: none of one that it leaves alone or only observes."""
    return wanted(config) if config.metadata.watched and not config.supervisor.observe_only else ()


class LastCopies:
    """Whether a run that is over, and that nobody holds, still lacks a copy of its newest checkpoint."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._checkpoints, self._saves = CheckpointReader(run), SavesReader(run)

    def missing(self, config: RunConfig) -> bool:
        """By the same look as a supervision's, so that both always agree."""
        if not (kinds := made(config)):
            return False
        self._saves.refresh(doubted=alerts_only(config))
        newest = self._checkpoints.poll(ResumeReader(self._run).poll(0)) or self._saves.checkpoint()
        if newest is None:
            return False
        mark = (newest.step, newest.attempt, newest.generation)
        reports = [read_report(self._run, kind) for kind in kinds]
        return any(report is None or not report.covers(mark, newest.stamp) for report in reports)


class Copiers:
    """The copier processes of one run. At most one of each kind runs at a time.

    `epoch`: the supervisor's; a copier of an older one stops. `secrets`: variables (webhook keys) withheld.
    """

    def __init__(self, run: RunDir, epoch: int, secrets: frozenset[str], say: Callable[[str], None]) -> None:
        self._run, self._epoch, self._secrets, self._say = run, epoch, secrets, say
        self._running: dict[Kind, subprocess.Popen[bytes]] = {}

    def tend(self, due: Iterable[Kind]) -> None:
        """Take leave of those that have ended, start those that are due."""
        for kind, process in list(self._running.items()):
            if process.poll() is not None:
                del self._running[kind]
                self._ended(kind, process.returncode)
        for kind in due:
            if kind not in self._running:
                self._running[kind] = self._start(kind)

    def close(self) -> None:
        """End them: what they were doing is gone on with by the next."""
        for process in self._running.values():
            process.kill()
            process.wait()
        self._running.clear()

    def _start(self, kind: Kind) -> "subprocess.Popen[bytes]":
        arguments = (str(self._run.path), kind, str(self._epoch), str(os.getpid()))
        return subprocess.Popen(
            module_command("ciuic.supervisor.replication", *arguments),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env={name: value for name, value in os.environ.items() if name not in self._secrets},
            cwd=HOME,
        )

    def _ended(self, kind: Kind, code: int) -> None:
        if code in _OWN_WORD:
            return
        what = Message("phrase.signal", number=-code) if code < 0 else Message("phrase.exit_code", code=code)
        self._say(Message("daemon.replica_process_exited", status=what, replica=label("replica", kind)))
        died(self._run, kind, Message("daemon.copier_exited", status=what), time.time())
