"""The supervisor that a command starts while it waits for a run: `python -m ciuic.supervisor.service.foreground RUN_DIR`.

It is a process of its own, so that a blocked terminal or Ctrl-Z delays no recovery. It serves the whole root, or only
a run that has its own supervisor, and stands by while another does. It ends with the run, unless its command stops it.
"""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from ciuic.config import read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats import privacy
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.messages import Message
from ciuic.messages.language import current_language
from ciuic.supervisor.adapters.leadership import (
    WANTED,
    AnyLeadership,
    RefusedError,
    current_holder,
    take,
    take_or_defer,
)
from ciuic.supervisor.core.policy.guards import ended
from ciuic.supervisor.service.daemon import Daemon, Options
from ciuic.supervisor.service.log import line_log
from ciuic.supervisor.service.takeover import job_elsewhere
from ciuic.system import nfs
from ciuic.system.installation import module_command

_STANDBY_S, _POLL_S = 3.0, 0.5
_ALERTS_S = 20.0  # after the run's end; what is undelivered then stays in the outbox
_RESTART_S = (2.0, 60.0)  # after its exit: at first, and at most


class ForegroundSupervisor:
    """Keeps one supervisor process alive for a waiting command, while the root has no other supervisor."""

    def __init__(self, run: RunDir) -> None:
        self._run, self._root = run, supervisor_root(run)
        self._process: subprocess.Popen[bytes] | None = None
        self._due_at, self._pause_s = 0.0, _RESTART_S[0]

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        return self._process.pid if self._process else 0

    def ensure(self) -> str:
        """Start it if that is due. Returns why the run is not supervised, if something is wrong."""
        if self.running:
            return ""
        if self._process is not None:
            failed, self._process = self._process.returncode, None
            if failed:
                self._due_at = time.monotonic() + self._pause_s
                self._pause_s = min(2 * self._pause_s, _RESTART_S[1])
                return Message("follow.supervisor_failed", log=_log_of(self._root))
        if time.monotonic() >= self._due_at and current_holder(self._root) is None:
            self._start()
        return ""

    def restart(self) -> str:
        """Start it now, in place of one that is stuck. Returns that the last one has failed, if it has."""
        failed = self._process is not None and (self._process.poll() or 0) > 0
        if self._process is not None:
            self._process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_STANDBY_S)
        self._process = None
        self._start()
        return Message("follow.supervisor_failed", log=_log_of(self._root)) if failed else ""

    def detach(self) -> None:
        """Leave one behind, also beside another supervisor of the root, which may end before this run."""
        if not (has_own_supervisor(self._run) and current_holder(self._root)):
            self._start()
        self._process = None

    def _start(self) -> None:
        if not self.running:
            self._process = subprocess.Popen(
                module_command(__name__, self._run.path),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={**os.environ, "CIUIC_LANG": current_language()},
                start_new_session=True,  # the terminal's signals are for the command
            )

    def stop(self) -> None:
        """It still records the alerts that are on their way."""
        if self._process is not None:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_ALERTS_S)


class _ForegroundDaemon(Daemon):
    """A daemon that exits when its run is at rest, or when another supervisor waits for the root."""

    def __init__(self, run: RunDir, leadership: AnyLeadership, say: Callable[[str], None]) -> None:
        super().__init__(supervisor_root(run), leadership, Options(), say)
        self.gave_way = False
        self._followed, self._ended_s = run, 0.0
        self._services = replace(self._services, dedicated=has_own_supervisor(run))

    def _listed(self) -> list[RunDir]:
        if not self._services.dedicated:
            return super()._listed()
        return [self._followed] if nfs.exists(self._followed.config) else []

    def _finished(self, elapsed_s: float) -> bool:
        self.gave_way = nfs.exists(self._root.supervisor(os.getuid()).path / WANTED)
        run = self._runs.get(self._followed.run_id)
        if self.gave_way or (run and self._services.dedicated and job_elsewhere(run.run, run.history)):
            return True
        if run is None:
            settled, resting = True, not self._deleted.pending
        else:
            settled = run.looked and _at_rest(run.run, run.history) and not run.copying
            resting = run.resting
        self._ended_s = self._ended_s if settled else elapsed_s
        return settled and (resting or elapsed_s - self._ended_s > _ALERTS_S)


def _log_of(root: Root) -> Path:
    return root.supervisor(os.getuid()).path / "follow.log"


def _at_rest(run: RunDir, history: History) -> bool:
    return ended(history) and not nfs.names(run.requests)


def main(run_dir: str) -> int:
    run = RunDir(path=Path(run_dir))
    root, journal, history = supervisor_root(run), JournalReader(run.journal), History()
    with contextlib.suppress(OSError):
        run.config.stat()
        privacy.make_supervisor_dir(root)
    say, due_at = line_log(current_language(), _log_of(root)), 0.0
    while nfs.exists(run.config):
        history = fold(journal.new(), history)
        if (due_at and _at_rest(run, history)) or (has_own_supervisor(run) and job_elsewhere(run, history)):
            break
        if time.monotonic() >= due_at:
            with contextlib.suppress(RefusedError):
                leadership = take_or_defer(root, lambda: take(root, command="--follow"), say)
                daemon = _ForegroundDaemon(run, leadership, say)
                if (code := daemon.run()) or not daemon.gave_way:
                    return code
            if (
                has_own_supervisor(run) and executor_of(read_resolved(run.config).job).nodes_join
            ):  # the nodes elect the next one
                break
            due_at = time.monotonic() + _STANDBY_S
        time.sleep(_POLL_S)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
