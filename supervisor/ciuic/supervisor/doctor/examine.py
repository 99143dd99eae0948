"""Run the probes in parallel processes, so that one stuck on a dead mount can time out."""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from ciuic.messages import Message, restore_codes
from ciuic.messages.language import current_language
from ciuic.supervisor.doctor.finding import Finding, State, warning
from ciuic.system.installation import HOME, module_command
from ciuic.system.process_tree import thread_state

LIMIT_S = 40.0
_POLL_S = 0.02
_END_S = 1.0  # what hangs in the kernel ends later, or never
# Codes of the messages that report a limit inside a probe.
_TIMEOUTS = re.compile(r'"(doctor\.client_timeout|agent\.nvml_timeout|agent\.timeout)"')


def examine(
    probes: Sequence[str], root: Path, recipe: Path | None, limit_s: float = LIMIT_S
) -> list[Finding]:
    """The findings of these probes, after `limit_s` seconds at most. Never waits for a process that cannot be ended."""
    with tempfile.TemporaryDirectory(prefix="ciuic-doctor-") as folder:
        running = [_Probe(name, root, recipe, Path(folder)) for name in probes]
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline and any(probe.runs for probe in running):
            time.sleep(_POLL_S)
            for probe in running:
                probe.sample()
        return [finding for probe in running for finding in probe.findings(limit_s)]


class _Probe:
    """One probe's subprocess. Its output goes to files, because a full pipe would block it."""

    def __init__(self, name: str, root: Path, recipe: Path | None, folder: Path) -> None:
        self._name, self._out, self._err = name, folder / f"{name}.json", folder / f"{name}.err"
        self._runnable: list[bool] = []
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self._process = subprocess.Popen(
                module_command("ciuic.cli.supervision.doctor_probe", name, str(root), str(recipe or "")),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=HOME,
                env=os.environ | {"CIUIC_LANG": current_language()},
                start_new_session=True,
            )

    @property
    def runs(self) -> bool:
        return self._process.poll() is None

    def sample(self) -> None:
        if self.runs:
            self._runnable.append(_is_runnable(self._process.pid))

    @property
    def _starved(self) -> bool:
        """Whether it mostly lacked CPU time. Only the second half counts, because every probe computes at first."""
        recent = self._runnable[len(self._runnable) // 2 :]
        return 2 * sum(recent) > len(recent)

    def findings(self, limit_s: float) -> list[Finding]:
        if self.runs:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, signal.SIGKILL)
                self._process.wait(_END_S)
            if self._starved:
                return [_unfinished(self._name)]
            return [
                self._broken(
                    Message("doctor.probe_timeout", seconds=limit_s), Message("doctor.probe_timeout_why")
                )
            ]
        try:
            return [
                _unfinished(item["id"])
                if self._starved and _TIMEOUTS.search(json.dumps(item))
                else Finding(**{**restore_codes(item), "state": State(item["state"])})
                for item in json.loads(self._out.read_bytes())
            ]
        except (ValueError, TypeError, KeyError):
            said = self._err.read_text(errors="replace").strip().splitlines()
            return [
                self._broken(
                    (said or [Message("doctor.probe_no_output")])[-1],
                    Message("doctor.probe_exited", code=self._process.returncode),
                )
            ]

    def _broken(self, what: str, why: str) -> Finding:
        fix = Message("doctor.probe_failed_fix")
        return Finding(
            id=self._name, state=State.FAIL, what=Message("doctor.probe_failed", error=what), why=why, fix=fix
        )


def _unfinished(id_: str) -> Finding:
    return warning(id_, Message("doctor.probe_starved"), "doctor.probe_starved")


def _is_runnable(pid: int) -> bool:
    """Whether the process or a descendant is on a CPU or waits for one, rather than for a file or an answer."""
    children = Path(f"/proc/{pid}/task/{pid}/children")
    try:
        return thread_state(pid) == "R" or any(map(_is_runnable, map(int, children.read_bytes().split())))
    except OSError:
        return False
