"""Run a `ciuic` command in a process of its own without paying for its imports: it is forked from a server.

End-to-end tests start `submit` and `supervise` as users do, and so do tests of the interpreter's start-up.
"""

import atexit
import gc
import importlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from tests.forks import Forks

PRELOADED = (
    "ciuic.slurm.submission.create",
    "ciuic.supervisor.service.daemon",
    "ciuic.supervisor.service.client",
    "ciuic.cli.supervision.run_list",
)


class Command:
    """A running command in a session of its own, with the interface of `subprocess.Popen`. Output is appended."""

    def __init__(
        self, *arguments: object, env: Mapping[str, str], stdout: Path, stderr: Path, cwd: Path | None = None
    ) -> None:
        self.args = ["ciuic", *map(str, arguments)]
        stdout.touch()
        stderr.touch()
        request = {
            "command": self.args,
            "env": dict(env),
            "cwd": cwd or Path.cwd(),
            "output": [stdout, stderr],
        }
        self._run = _server().start(json.dumps(request, default=str))
        self.pid = self._run.pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None and "Z (zombie)" in Path(f"/proc/{self.pid}/status").read_text():
            self.returncode = self._run.wait()
        return self.returncode

    def wait(self, timeout: float = math.inf) -> int:
        deadline = time.monotonic() + timeout
        while self.poll() is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.02)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_ciuic(
    *arguments: object, env: Mapping[str, str] = os.environ, cwd: Path | None = None, timeout: float = 120
) -> subprocess.CompletedProcess[str]:
    """Like `subprocess.run` with captured text output."""
    with tempfile.TemporaryDirectory() as folder:
        stdout, stderr = Path(folder, "stdout"), Path(folder, "stderr")
        command = Command(*arguments, env=env, stdout=stdout, stderr=stderr, cwd=cwd)
        try:
            code = command.wait(timeout)
        finally:
            command.kill()
        output = (path.read_text(errors="replace") for path in (stdout, stderr))
        return subprocess.CompletedProcess(command.args, code, *output)


@cache
def _server() -> Forks:
    server = Forks(Path(__file__))
    atexit.register(server.__exit__)
    return server


def _execute(command: list[str], env: dict[str, str], cwd: str, output: list[str]) -> None:
    from ciuic.cli.main import main

    os.setsid()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for descriptor, path in enumerate(output, start=1):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), descriptor)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.argv[:] = command
    try:
        main()
    finally:
        threading._shutdown()  # as the interpreter does: a thread that never ends keeps the command from ending
        sys.stdout.flush()


if __name__ == "imported":  # in the server
    for module in PRELOADED:
        importlib.import_module(module)
    importlib.import_module("ciuic.cli.main").application()
    importlib.import_module("ciuic.supervisor.diagnose.catalogue").load()
    gc.freeze()
elif __name__ == "__main__":
    _execute(**json.loads(sys.argv[1]))
