"""Clean-up that also happens when the test run is interrupted or killed."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

_OWNER = "TEST_OWNER_"


@contextlib.contextmanager
def afterwards(*command: str) -> Iterator[None]:
    """Run `command` when the block is left or this process dies: either closes the pipe that a shell waits on."""
    shell = ["sh", "-c", 'read -r _; exec "$@"', "sh", *command]
    # Without an owner, so that one clean-up does not kill another.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_OWNER)}
    with subprocess.Popen(shell, stdin=subprocess.PIPE, env=environment, start_new_session=True):
        yield


@contextlib.contextmanager
def no_descendants_left() -> Iterator[None]:
    """Afterwards, kill what was started inside the block. Detached jobs are found by an inherited variable."""
    name = f"{_OWNER}{secrets.token_hex(8)}"
    with afterwards(sys.executable, "-P", __file__, f"{name}=1"):
        os.environ[name] = "1"
        try:
            yield
        finally:
            del os.environ[name]


def processes_with(variable: str) -> list[int]:
    """Live processes that were started with this `NAME=value`."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if variable.encode() in (path / "environ").read_bytes().split(b"\0"):
                found.append(int(path.name))
    return found


if __name__ == "__main__":
    while pids := processes_with(sys.argv[1]):  # one may have forked meanwhile
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
