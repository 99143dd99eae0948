"""The supervisor that a command starts while it waits for a run: `python -m supervisor.service._foreground RUN_DIR PID`.

It is a process of its own, so that a blocked terminal or Ctrl-Z delays no recovery. It serves the whole root, ends with
its command, and gives way to `ciuic supervise`.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from contract import _nfs
from contract.installation import module_command
from contract.language import spoken
from contract.layout import Root, RunDir
from contract.messages import Message
from supervisor.adapters.leadership import _WANTED, RefusedError, current_holder, take, take_or_defer
from supervisor.core.policy.guards import ended
from supervisor.service.daemon import Daemon, Options
from supervisor.service.log import line_log

_PR_SET_PDEATHSIG = 1
_ALERTS_S = 20.0  # after the run's end; what is undelivered then stays in the outbox
_RESTART_S = (2.0, 60.0)  # after its exit: at first, and at most


class ForegroundSupervisor:
    """The command's side: keeps that process alive while the root has no other supervisor."""

    def __init__(self, run: RunDir) -> None:
        self._run, self._root = run, Root(path=run.path.parent)
        self._process: subprocess.Popen[bytes] | None = None
        self._due_at, self._pause_s = 0.0, _RESTART_S[0]

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def ensure(self) -> str:
        """Start it if that is due. Returns why the run is not supervised, if something is wrong."""
        if self.running:
            return ""
        if self._process is not None:
            failed, self._process = self._process.returncode, None
            self._due_at = time.monotonic() + self._pause_s
            self._pause_s = min(2 * self._pause_s, _RESTART_S[1])
            return Message("follow.supervisor_failed", log=_log_of(self._root)) if failed else ""
        if time.monotonic() >= self._due_at and current_holder(self._root) is None:
            self._process = subprocess.Popen(
                module_command(__name__, self._run.path, os.getpid()),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={**os.environ, "CIUIC_LANG": spoken()},
                start_new_session=True,  # the terminal's signals are for the command
            )
        return ""

    def stop(self) -> None:
        """It still records the alerts that are on their way."""
        if self._process is not None:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_ALERTS_S)


class _ForegroundDaemon(Daemon):
    """Ends when its run is at rest, or when another supervisor waits for the root."""

    followed = ""
    _ended_s = 0.0

    def _finished(self, elapsed_s: float) -> bool:
        if _nfs.exists(self._root.supervisor(os.getuid()).path / _WANTED):
            return True
        run = self._runs.get(self.followed)
        if run is None:
            settled, resting = True, not self._deleted.pending
        else:
            settled = run.looked and ended(run.history) and not run._copying  # noqa: SLF001
            resting = run.resting
        self._ended_s = self._ended_s if settled else elapsed_s
        return settled and (resting or elapsed_s - self._ended_s > _ALERTS_S)


def _log_of(root: Root) -> Path:
    return root.supervisor(os.getuid()).path / "follow.log"


def main(run_dir: str, parent: str) -> int:
    """0 also if somebody else supervises the root."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != int(parent):
        return 0
    root = Root(path=Path(run_dir).parent)
    with contextlib.suppress(OSError):
        _log_of(root).parent.mkdir(parents=True, exist_ok=True)
    say = line_log(spoken(), _log_of(root))
    try:
        leadership = take_or_defer(root, lambda: take(root, command="--follow"), say)
    except RefusedError as error:
        say(str(error))
        return 0
    daemon = _ForegroundDaemon(root, leadership, Options(), say)
    daemon.followed = Path(run_dir).name
    return daemon.run()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
