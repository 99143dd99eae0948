"""One supervised run of a program, the faults done to it, and the requirements on each outcome.

Steps, ranks and processes are read from the probe and from /proc, not from what ciuic says about them.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.unchanged.programs import INTERVAL, Program
from ciuic.formats.journal import events
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.layout import RunDir
from tests.cluster.slurm_cluster import Cluster
from tests.waiting import wait_for

FAILED = "**failed**"
_PATIENCE_S = 600
_DETECTION_S = 15
_FINAL = frozenset({"failed", "completed"})
_PROBE = Path(__file__).with_name("probe")


class Step(NamedTuple):
    pid: int
    rank: int
    number: int
    node: str
    finite: bool


def require(condition: object, otherwise: str) -> None:
    if not condition:
        raise AssertionError(otherwise)


def running(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False


class Trial:
    """`caller`: the environment that submits. The supervisor has a bare one, as under systemd."""

    def __init__(
        self, program: Program, folder: Path, caller: dict[str, str], cluster: Cluster | None
    ) -> None:
        self.program, self.folder, self.cluster = program, folder, cluster
        self.probe = folder / "probe"
        self.probe.mkdir()
        (self.probe / "steps").touch()
        self._bare = {"PATH": os.defpath, "HOME": str(Path.home()), "CIUIC_ROOT": str(folder / "runs")}
        if cluster:
            self._bare["SLURM_CONF"] = str(cluster.conf)
        self._caller = self._bare | caller | {"PYTHONPATH": str(_PROBE), "MATRIX_PROBE": str(self.probe)}
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._ranks: set[int] = set()
        self._earlier: set[int] = set()
        self.run = RunDir(path=folder / "not-submitted")

    def ciuic(self, *arguments: str) -> str:
        command = [Path(sys.executable).with_name("ciuic"), *arguments]
        done = subprocess.run(
            command, cwd=self.folder, env=self._caller, capture_output=True, text=True, check=False
        )
        require(done.returncode == 0, f"ciuic {arguments[0]}: {done.stdout}{done.stderr}")
        return done.stdout

    def start(self, arguments: Sequence[str]) -> None:
        self.run = RunDir(path=self.folder / "runs" / self.ciuic(*arguments).split()[-1])
        with (self.folder / "supervisor.log").open("wb") as log:
            command = [Path(sys.executable).with_name("ciuic"), "supervise"]
            self._supervisor = subprocess.Popen(command, cwd="/", env=self._bare, stdout=log, stderr=log)
        self._new_ranks()

    def close(self) -> None:
        with contextlib.suppress(AssertionError):
            self.ciuic("cancel", self.run.run_id)
        if self._supervisor:
            self._supervisor.terminate()
            self._supervisor.wait()
        for pid in self._processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    # Faults. Each returns the text of its cell, or raises AssertionError.

    def kill(self) -> str:
        os.kill(self._between_checkpoints().pid, signal.SIGKILL)
        return str(self._recovered())

    def freeze(self) -> str:
        before = len(self._failures())
        os.kill(self._between_checkpoints().pid, signal.SIGSTOP)
        stopped = time.monotonic()
        failure = self._wait(lambda: self._failures()[before:], "a verdict")[0]
        seconds = time.monotonic() - stopped
        repeated = self._recovered()
        require(seconds <= _DETECTION_S, f"found after {seconds:.0f} s")
        require(tuple(failure.suspects) == (1,), f"suspects {failure.suspects}")
        return f"{repeated}, found in {seconds:.0f} s"

    def kill_in_save(self) -> str:
        self._between_checkpoints()
        (self.probe / "tear-save").touch()
        self._wait((self.probe / "tear-save.begun").exists, "a save")
        return str(self._recovered())

    def evaluate(self) -> str:
        self._between_checkpoints()
        before = len(self._failures())
        (self.probe / "slow-evaluation").touch()
        survived = self.probe / "slow-evaluation.survived"
        self._wait(lambda: survived.exists() or self._failures()[before:], "the end of the evaluation")
        self._between_checkpoints()
        require(not self._failures()[before:], "killed")
        return "not killed"

    def poison(self) -> str:
        step = self._arm("nan")
        self._wait(lambda: self._state() == "failed" or self._newcomers(), "a restart", unless=("completed",))
        if failed := self._state() == "failed":
            require("NaN" in (reason := self._events(events.StateChanged)[-1].reason), f"failed: {reason}")
            self._ended("failed")
            self._resume()
        return f"{self._recovered(last=step - 1)}{', after failing' if failed else ''}"

    def deadlock(self) -> str:
        self._arm("deadlock")
        begun, old = time.monotonic(), self._ranks
        self._wait(lambda: not any(map(running, old)), "the end of the ranks")
        seconds = time.monotonic() - begun
        repeated = self._recovered()
        require([failure.verdict for failure in self._failures()[-1:]] == ["hung"], "not reported as a hang")
        return f"{repeated if seconds <= _DETECTION_S else FAILED}, ended in {seconds:.0f} s"

    def pause(self) -> str:
        self._between_checkpoints()
        self.ciuic("pause", self.run.run_id)
        self._ended("paused")
        self._resume()
        return str(self._recovered(saved=self.program.saves_on_request))

    def cancel(self) -> str:
        self._between_checkpoints()
        self.end()
        self._resume()  # proves that the checkpoint is kept
        self._recovered()
        return "0 left"

    def lose_node(self) -> str:
        lost = self._between_checkpoints().node
        self.cluster.kill_node(lost)
        repeated = self._recovered()
        require(all(step.node != lost for step in self._current()), f"{lost} is used again")
        return str(repeated)

    def time_limit(self) -> str:
        """Lower the job's limit until Slurm's signal, due five minutes before it, comes."""
        self._between_checkpoints()
        job, elapsed = self.cluster.run("squeue", "-h", "-t", "running", "-o", "%i %M").split()
        self.cluster.run("scontrol", "update", f"job={job}", f"timelimit={int(elapsed.split(':')[0]) + 5}")
        repeated = self._recovered(saved=self.program.saves_on_request)
        require(self._failures()[-1].cause == "time-limit", f"cause {self._failures()[-1].cause}")
        return str(repeated)

    def _arm(self, fault: str) -> int:
        """Have the probe make the fault before the next checkpoint; returns its step."""
        step = self._between_checkpoints().number + 3
        (self.probe / f"{fault}-{step}").touch()
        self._wait((self.probe / f"{fault}-{step}.begun").exists, f"{fault} at step {step}")
        return step

    def _resume(self) -> None:
        ended = self._state()
        self.ciuic("resume", self.run.run_id)
        wait_for(lambda: self._state() != ended, _PATIENCE_S, "the resume")

    # Required in every cell

    def goes_on(self) -> None:
        """The ranks are left to train past a checkpoint with finite weights, and the run's state says so."""
        self._between_checkpoints()
        require(all(step.finite for step in self._current()), "the weights are not finite")
        wait_for(lambda: self._state() == "running", 30, lambda: f"it trains, but is {self._state()}")
        require(not (warned := self._events(Warned)), f"false warning: {warned[:1]}")

    def end(self) -> None:
        self.ciuic("cancel", self.run.run_id)
        self._ended("cancelled")

    # Observation

    def _steps(self) -> list[Step]:
        lines = [line.split() for line in (self.probe / "steps").read_text().split("\n")[:-1]]
        return [Step(*map(int, numbers), node, finite == "1") for *numbers, node, finite in lines]

    def _current(self) -> list[Step]:
        return [step for step in self._steps() if step.pid in self._ranks]

    def _new_ranks(self) -> None:
        """Wait until two processes that have not trained before do."""
        self._earlier |= self._ranks
        self._ranks = self._wait(self._newcomers, "two training ranks")
        require(len(self._ranks) == 2, f"{len(self._ranks)} ranks train")
        require(not any(map(running, self._earlier)), "a rank of the previous start still runs")

    def _newcomers(self) -> set[int]:
        pids = {step.pid for step in self._steps()} - self._earlier - self._ranks
        return pids if len(pids) >= 2 else set()

    def _between_checkpoints(self) -> Step:
        """Rank 1's step, once it is well past a checkpoint that these ranks wrote."""
        begun = min(step.number for step in self._current())

        def reached() -> Step | None:
            require(all(map(running, self._ranks)), "a healthy rank was ended")
            step = [step for step in self._current() if step.rank == 1][-1]
            return (
                step
                if step.number // INTERVAL > begun // INTERVAL and 2 <= step.number % INTERVAL <= 4
                else None
            )

        return self._wait(reached, "progress")

    def _recovered(self, *, saved: bool = False, last: int = 0) -> int:
        """Wait for the restart; returns the number of steps up to `last`, the last good one, that were done twice."""
        old = self._ranks
        self._new_ranks()
        last = last or max(step.number for step in self._steps() if step.pid in old)
        repeated = last - (min(step.number for step in self._current()) - 1)
        since_checkpoint = 0 if saved else last % INTERVAL or INTERVAL
        require(0 <= repeated <= since_checkpoint, f"step {last} was followed by step {last - repeated + 1}")
        return repeated

    def _ended(self, state: str) -> None:
        self._wait(lambda: self._state() == state, f"the state {state}", unless=_FINAL - {state})
        require(not any(map(running, self._ranks)), f"a rank runs although the run is {state}")
        wait_for(lambda: not self._processes(), 30, lambda: f"processes left: {self._processes()}")

    def _processes(self) -> list[int]:
        """Everything that descends from the submission: it inherits the probe's variable."""
        mark, found = f"MATRIX_PROBE={self.probe}".encode(), []
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if mark in path.read_bytes().split(b"\0"):
                    found.append(int(path.parent.name))
        return found

    def _events(self, kind: type) -> list:
        return [event.body for event in JournalReader(self.run.journal).new() if type(event.body) is kind]

    def _failures(self) -> list[events.Judged]:
        return self._events(events.Judged)

    def _state(self) -> str:
        return next((change.state for change in reversed(self._events(events.StateChanged))), "")

    def _wait(self, condition, what: str, unless: Collection[str] = _FINAL):
        def reached():
            if self._state() in unless:
                raise AssertionError(f"run {self._state()}: {self._events(events.StateChanged)[-1].reason}")
            return condition()

        return wait_for(reached, _PATIENCE_S, what, every_s=0.1)
