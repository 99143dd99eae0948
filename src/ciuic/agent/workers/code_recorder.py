"""Records the run's code, and compares it before each start. In a thread: the file system may be slow."""

import contextlib
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.code import read_code, write_code
from ciuic.messages import Message
from ciuic.slurm.code.identity import Code, image_of, named_files, trainer_files
from ciuic.system import files
from ciuic_hook.shared.sources import NAMED, read_log

_FINISH_S = 2.0
_CHECK_S = 0.05  # most checks take less, and then cost no turn of the agent's loop


class CodeRecorder:
    """Records and compares the run's code. `edited` files block the start. Only the agent's thread calls `tell`."""

    def __init__(self, run: RunDir, attempt: int, config: RunConfig, tell: Callable[[str], None]) -> None:
        self.edited: tuple[str, ...] = ()
        self._run, self._attempt, self._job, self._tell = run, attempt, config.job, tell
        self.managed = config.managed
        self._code = Code()
        self._named: dict[str, str] = {}
        self._stored: dict[str, str] | None = None  # what code.json holds, if this node writes it
        self._log: Path | None = None
        self._generation = self._log_size = 0
        self._thread: threading.Thread | None = None
        self._problems: list[str] = []

    def check(self, generation: int, environment: Mapping[str, str]) -> bool:
        """Call it until it returns True, once the processes of the last generation are gone."""
        if self.managed and self._generation != generation and self._idle(_CHECK_S):
            self._generation = generation
            self._in_thread(lambda: self._compare(environment))
        return not self.managed or (self._generation == generation and self._idle(_CHECK_S))

    def start(self, log: Path | None, *, leads: bool) -> None:
        """A cold start: the first node records it, with the hook's `log`. A warm one continues the last."""
        self._idle(_FINISH_S)
        self._log, self._log_size, self._stored = None, 0, None
        if leads and self._generation:
            self._code.begin()
            with contextlib.suppress(OSError):  # the named files are recorded without it
                if log is not None:
                    files.replace_file(log, os.fsencode("".join(f"{NAMED}{it}\0" for it in self._named)))
                    self._log = log
            self._stored = {}
            self._in_thread(self._record)

    def poll(self) -> None:
        while self._problems:
            self._tell(Message("code.unrecorded", error=self._problems.pop()))
        with contextlib.suppress(OSError):
            if self._log and (size := self._log.stat().st_size) != self._log_size and self._idle(0):
                self._log_size = size
                self._in_thread(self._record)

    def finish(self) -> None:
        """A job that ends at once must still leave its record."""
        self._idle(_FINISH_S)
        self.poll()
        self._idle(_FINISH_S)

    def _compare(self, environment: Mapping[str, str]) -> None:
        self._record()
        image, job = image_of(self._run, self._attempt, self._job), self._job
        self._named = named_files(self._run, job, environment) if job.command else trainer_files()
        edited = self._code.compare(read_code(self._run), self._named | image)
        self.edited = tuple(path.removeprefix(f"{job.workdir}/" if job.workdir else "") for path in edited)

    def _record(self) -> None:
        if self._log is not None:
            self._code.follow(read_log(str(self._log)))
        if self._stored is not None and self._stored != self._code.hashes:
            write_code(self._run, self._code.hashes)
            self._stored = dict(self._code.hashes)

    def _idle(self, wait_s: float) -> bool:
        if self._thread is not None:
            self._thread.join(wait_s)
        return self._thread is None or not self._thread.is_alive()

    def _in_thread(self, work: Callable[[], None]) -> None:
        def contained() -> None:
            try:
                work()
            except Exception as error:  # whatever the user's files hold, training goes on
                self._problems.append(f"{type(error).__name__}: {error}")

        thread = threading.Thread(target=contained, name="code", daemon=True)
        try:
            thread.start()
            self._thread = thread
        except RuntimeError:  # at the limit of processes
            contained()
