"""A command in a pseudo-terminal, where Ctrl-C is a key and closing it sends SIGHUP."""

import contextlib
import os
import re
import subprocess
import sys
import termios
from pathlib import Path

from tests.waiting import wait_for

CIUIC = str(Path(sys.executable).with_name("ciuic"))


class Terminal:
    def __init__(self, *command, env, cwd, columns=80):
        self._master, slave = os.openpty()
        termios.tcsetwinsize(slave, (24, columns))
        os.set_blocking(self._master, False)
        self.process = subprocess.Popen(
            # A test run in the background or under nohup ignores the signals of a terminal.
            ["env", "--default-signal=HUP,INT,QUIT", "setsid", "--ctty", *map(str, command)],
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env=env,
            cwd=cwd,
        )
        os.close(slave)
        self._data = b""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        print(self.screen())  # pytest shows it when the test failed
        self.process.kill()
        self.process.wait()
        self.close()

    def raw(self):
        with contextlib.suppress(OSError):
            while data := os.read(self._master, 65536):
                self._data += data
        return self._data.decode(errors="replace")

    def screen(self):
        """The text that is left after carriage returns and erasing."""
        lines = self.raw().replace("\r\n", "\n").split("\n")
        return "\n".join(line.rpartition("\r")[2].replace("\x1b[K", "") for line in lines)

    def expect(self, pattern, seconds=120):
        return wait_for(lambda: re.search(pattern, self.screen()), seconds, f"{pattern!r} on the screen")

    def ctrl_c(self):
        os.write(self._master, b"\x03")

    def close(self):
        if self._master >= 0:
            os.close(self._master)
            self._master = -1

    def exit_code(self, seconds=120):
        wait_for(lambda: self.raw() is not None and self.process.poll() is not None, seconds, "the exit")
        return self.process.returncode
