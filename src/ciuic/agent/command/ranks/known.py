"""Recognizes a known program by the arguments of its ranks, which needs no hook."""

import contextlib
import math
import os
import signal
from collections.abc import Callable, Sequence
from dataclasses import replace

from ciuic.agent.command.ranks.discovery import program_of
from ciuic.agent.workers.worker import Watched
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.system.process_tree import arguments_of, read_process
from ciuic_hook.shared.programs import PROGRAMS, Found, Program, describe, settings_in

_MARKER_S = 1.0


def exit_signal(arguments: Sequence[str]) -> int:
    """The signal on which this program saves and exits with 0; 0 if it has none."""
    settings = settings_in(arguments)
    for program in PROGRAMS:
        if program.signal and program.signal[0] in settings and program.folder in settings:
            _, option, default = program.signal
            number = signal.Signals.__members__.get(str(settings.get(option, default)), 0)
            return 0 if program.unsaved in settings and number in {signal.SIGTERM, signal.SIGINT} else number
    return 0


class KnownProgram:
    """Identifies the program on one node. If its arguments only name a folder, the marker in it must confirm."""

    def __init__(self, report: Callable[[Found], None]) -> None:
        self._report = report
        self._arguments: list[str] = []
        self._program: Program | None = None
        self._likely: tuple[Program, Found] | None = None
        self._due = 0.0
        self.budget_s = math.inf  # after which it exits with 0, to be started again

    def poll(self, workers: Sequence[Watched], now: float, *, ended: bool) -> None:
        pids = (one.inner if one.stand_in else one.process for one in workers if one.alive)
        pid = next(filter(None, pids), 0)
        if pid and (arguments := arguments_of(pid)) and arguments != self._arguments:
            self._arguments = arguments
            directory, process = os.path.realpath(f"/proc/{pid}/cwd"), read_process(pid)
            if process is not None and program_of(process).python:  # a shell may have only some of them
                self._read(settings_in(arguments), directory)
        if self._likely and (ended or now >= self._due) and any(one.position.step for one in workers):
            self._due, (program, found) = now + _MARKER_S, self._likely
            if found.layout and os.path.exists(f"{found.folder}/{found.layout.marker}"):  # noqa: PTH110
                self._take(program, found)

    def explained(self, end: WorkerExit) -> WorkerExit:
        """With the meaning that the program gives its exit code."""
        text = dict(self._program.exits if self._program else ()).get(end.code)
        return replace(end, exception_type="RerunRequest", exception_text=text) if text else end

    def _read(self, settings: dict[str, object], directory: str) -> None:
        for program in PROGRAMS:
            if program.on_command_line:
                found = describe(program, settings.get, directory)._replace(exact=False)
                if program.budget and program.budget[0] in settings:
                    with contextlib.suppress(ValueError):
                        self.budget_s = 60 * float(str(settings[program.budget[0]])) or math.inf
                if settings.keys() & program.signs:
                    self._take(program, found)
                elif found.folder:
                    self._likely = (program, found)

    def _take(self, program: Program, found: Found) -> None:
        self._report(found)
        self._program, self._likely = program, None
