"""A command as PID 1 of a container: its own processes, host name and boot id, and Docker's 64 MB of /dev/shm."""

import os
import signal
import subprocess
import tempfile
from functools import cache
from pathlib import Path

import pytest

from ciuic.system.process_tree import descendants, read_table, send
from tests.waiting import wait_for

UNSHARE = (
    "setpriv",
    "--pdeathsig",
    "KILL",
    "unshare",
    "--uts",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
SETUP = """
hostname "$1"; mount -t tmpfs -o size=64m shm /dev/shm
echo "127.0.0.1 localhost $1" > "$3/hosts"; mount --bind "$3/hosts" /etc/hosts
[ -z "$2" ] || { echo "$2" > "$3/boot"; mount --bind "$3/boot" /proc/sys/kernel/random/boot_id; }
[ -z "$4" ] || bindfs --no-allow-other -o use_ino,attr_timeout=1,entry_timeout=1,negative_timeout=1 "$4" "$4"
shift 4; exec env --default-signal "$@"
"""


@cache
def _possible() -> bool:
    return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0


class Container:
    """It shares the files and the loopback. `nolock`: it reaches the root through a mount whose locks are its own."""

    def __init__(self, harness, *command, host="box", boot="", nolock=False):
        if not _possible():
            pytest.skip("needs root and namespaces")
        folder = Path(tempfile.mkdtemp(prefix=f"{host}-", dir=harness.folder))
        self._log = folder / "output"
        mounted = harness.root.path if nolock else ""
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [*UNSHARE, "sh", "-ec", SETUP, "sh", host, boot, folder, mounted, *command],
                cwd=harness.project,
                env=harness.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait(self, condition, what: str):
        """Fails at once if the container exits first."""

        def check():
            exited = self._process.poll() is not None
            found = condition()
            assert found or not exited, f"it has exited without {what}"
            return found

        return wait_for(check, 200, what)

    def expect(self, text: str) -> None:
        self.wait(lambda: text in self.output(), repr(text))

    def processes(self) -> list:
        """Parents first, with their pids on this machine."""
        return descendants(read_table(), [self._process.pid])

    def signal(self, number: int, *, everyone=False) -> None:
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        first = int(self.wait(children.read_text, "its first process"))
        others = self.processes()[1:] if everyone else []
        for process in reversed(others):  # ciuic learns of it last
            send(process, number)
        os.kill(first, number)

    def kill_rank(self, gate, rank: int) -> None:
        """The gate knows its pid in the container."""
        pid = [item.pid for item in gate.arrived() if item.rank == rank][-1]
        inside = ["nsenter", "--pid", f"--target={self.processes()[0].pid}"]
        subprocess.run([*inside, "sh", "-c", f"kill -KILL {pid}"], check=True)

    def kill(self) -> None:
        """Returns when all its processes are gone."""
        if self._process.poll() is None:
            self.signal(signal.SIGKILL)
        self._process.wait()

    def poll(self) -> int | None:
        return self._process.poll()

    def exit_code(self) -> int:
        return self._process.wait(200)
