"""A process that works beside the agent: it reads commands, and prints reports as JSON lines. Nothing here waits."""

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import IO, Any

from ciuic.messages import Message, restore_codes, with_codes
from ciuic.system.masking import first_words

_MOST = 65_536
_LAST_S = 0.1
_PRINTING = threading.Lock()


def report(**fields: object) -> None:
    """In the child, from any thread: print a line for `Child.reports`."""
    with _PRINTING:
        sys.stdout.write(json.dumps(with_codes(fields)) + "\n")
        sys.stdout.flush()


class Child:
    """A helper process with non-blocking pipes. `ended`: its output has closed; the agent reaps its exit code."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str] | None = None,
        *,
        keep: Sequence[int] = (),
        errors: bool = False,
        group: bool = False,
    ) -> None:
        """Start it. `keep`: descriptors that it inherits. `errors`: what it writes there is kept, too.

        `group`: it leads a process group, which ends with it.
        """
        self._group = group
        self._process = subprocess.Popen(
            command,
            env=environment,
            pass_fds=keep,
            process_group=0 if group else None,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if errors else None,
        )
        self._pipes = self._process.stdin, self._process.stdout, self._process.stderr
        for pipe in filter(None, self._pipes):
            os.set_blocking(pipe.fileno(), False)
        self._unsent = self._rest = self._errors = b""
        self.ended = False
        self.pid = self._process.pid

    def send(self, command: Mapping[str, object] | None = None) -> None:
        """Write a line to its input: JSON, or an empty one. What does not fit now goes with the next `reports`."""
        self._unsent += (json.dumps(command).encode() if command else b"") + b"\n"
        if len(self._unsent) > _MOST and (pipe := self._process.stdin):
            with contextlib.suppress(OSError):  # beyond the limit, the rest waits
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, len(self._unsent))
        self._push()

    def reports(self) -> list[Any]:
        """The new JSON objects and arrays. Other lines are a library's, or were cut off by a crash."""
        self._push()
        _, out, errors = self._pipes
        found = []
        while not self.ended and (data := _read(out)) is not None:
            self.ended = not data
            *lines, self._rest = (self._rest + data).split(b"\n")
            for line in lines:
                with contextlib.suppress(ValueError):
                    if isinstance(value := json.loads(line), dict | list):
                        found.append(restore_codes(value) if isinstance(value, dict) else value)
        self._errors = (self._errors + (_read(errors) or b""))[-_MOST:]  # a full pipe would stop it
        return found

    @property
    def last_words(self) -> str:
        """The last line of its errors, or that it wrote none."""
        said = self._errors.decode(errors="replace").strip()
        return first_words(said.rsplit("\n", 1)[-1], 300) or Message("agent.no_output")

    def end(self) -> None:
        """Kill it. In an uninterruptible call it does not even die: it is left to itself."""
        if self._group:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self._process.kill()
        for pipe in filter(None, self._pipes):
            pipe.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_LAST_S)

    def _push(self) -> None:
        if self._unsent and (pipe := self._process.stdin):
            with contextlib.suppress(OSError):  # it is busy, or its end will be seen
                self._unsent = self._unsent[os.write(pipe.fileno(), self._unsent) :]


def _read(pipe: IO[bytes] | None) -> bytes | None:
    """What is there, b"" at the end, None when nothing is there yet."""
    return pipe.read(_MOST) if pipe else None
