"""One run under seeded bursts of faults, commands and outages, with its invariants checked after each burst.

The seed fixes the sequence of faults, their lengths and the gaps between them, but not the scheduler. The program runs
freely, so that a fault can arrive in any phase.
"""

import random
import signal
import subprocess
import time
from collections import Counter
from functools import partial
from typing import NamedTuple

from ciuic.agent.workers.progress_records import page_directory
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.formats.snapshots.report import snapshot_report
from ciuic.system.process_tree import send
from tests.chaos import invariants
from tests.disks import fill
from tests.terminal import CIUIC
from tests.waiting import wait_for
from tests.webhook_server import Answer

SAVE_STEPS = 10
PATIENCE_S = 300  # longer than every limit in SETTINGS
SETTINGS = (
    "node.interface=lo",
    "monitor.beat_s=0.5",
    "supervisor.tick_s=0.5",
    "monitor.hang_floor_s=8",
    "monitor.start_s=180",
    *(f"monitor.{phase}_s=60" for phase in ("load", "first_step", "step", "evaluate", "save")),
)
ROLES = {
    "rank": 4,
    "supervisor": 2,
    "agent": 1,
    "launcher": 1,
    "snapshot-server": 2,
    "keeper": 1,
    "template": 1,
}
WEIGHTS = {
    **{f"kill {name}": 2 * weight for name, weight in ROLES.items()},
    **{f"freeze {name}": weight for name, weight in ROLES.items()},
    "command pause": 3,
    "command resume": 2,
    "command cancel": 1,
    "command set checkpoint=now": 1,
    "fill runs": 3,
    "fill project/out": 3,
    "webhook_outage": 2,
    "edit": 1,
}
# These leave every snapshot in memory.
SPARE_SNAPSHOTS = ("rank", "supervisor", "launcher", "pause", "resume", "checkpoint=now", "webhook_outage")
STOPPED = {"paused", "cancelled", "failed"}


class Fault(NamedTuple):
    name: str  # a method of the deployment or the episode, and its arguments
    pick: int  # chooses among the targets
    seconds: float  # of an outage
    gap_s: float  # until the next fault of its burst


def bursts(seed, own=(), lengths=(2, 5, 15, 25)):
    """Without end. `own`: the deployment's faults."""
    dice, weights = random.Random(seed), WEIGHTS | dict.fromkeys(own, 3)
    while True:
        names = dice.choices(list(weights), list(weights.values()), k=dice.randint(2, 5))
        yield [
            Fault(name, dice.randrange(60), dice.choice(lengths), dice.choice((0, 0.1, 0.5, 1, 2, 5)))
            for name in names
        ]


class Episode:
    """`undisturbed`: the rows of the same program without faults. `counts`: of the faults that found a target."""

    def __init__(self, deployment, run, undisturbed):
        self.deployment, self.harness, self.run, self.counts = deployment, deployment.harness, run, Counter()
        self._undisturbed, self._total = undisturbed, undisturbed[-1].step
        self._script = self.harness.project / "train.py"
        self._journal, self._events, self._state = JournalReader(run.directory.journal), [], ""
        self._outages, self._commands = [], []

    def play(self, plan, faults):
        """The last burst hits the end of the training."""
        self._recover()
        while self.counts.total() < faults:
            assert self._state != "completed", f"the program is too short for {faults} faults"
            self._burst(next(plan))
        (self.harness.project / "paced").write_text(str(self._total - 4))
        self._recover(self._total - 2)
        self._burst(next(plan))
        self._recover(self._total + 1)
        self._check_end()

    def _burst(self, faults):
        kept, snapshot = self.run.history().saved_step or 0, self._snapshot_step()
        before = self._rows()
        if self._script.exists():
            kept = max(kept, invariants.saved_step(before, SAVE_STEPS))
        for fault in faults:
            if self._state != "completed" and self._inject(fault):
                snapshot *= fault.name.endswith(SPARE_SNAPSHOTS)
                due = time.monotonic() + fault.gap_s
                self._wait(lambda due=due: time.monotonic() >= due, "the next fault")
        self._wait(lambda: not self._outages and not self._commands, "the end of the commands")
        self._recover()
        invariants.no_state_lost(self._rows()[len(before) :], max(kept, snapshot))

    def _inject(self, fault):
        method, *arguments = fault.name.split()
        end = getattr(self.deployment if method in self.deployment.faults else self, method)(
            fault.pick, *arguments
        )
        if callable(end):
            self._outages.append((time.monotonic() + fault.seconds, end))
        if end:
            self.counts[fault.name] += 1
            self._log(f"FAULT {fault.name}" + f" for {fault.seconds} s" * callable(end))
        return end

    def _recover(self, step=0):
        """Until the run trains beyond `step` or has completed. Only a stopped run gets help, as from an operator."""
        for _ in range(4):
            count = len(self._rows())

            def settled(count=count):
                new = self._rows()[count:]
                trains = len(new) >= 6 and new[-1].step >= step and self._state == "running"
                return trains or self._state == "completed" or self._is_stopped()

            self._wait(settled, "progress")
            if not self._is_stopped():
                return
            self._check_stop()
            seen = len(self._events)
            self.command(0, "resume")
            self._wait(lambda seen=seen: not self._commands and self._of(ev.StateChanged, seen), "the resume")
        raise AssertionError("the run keeps stopping without a fault")

    def _is_stopped(self):
        """An evicted container's run continues with its next start."""
        return self._state in STOPPED and "SIGTERM" not in self._of(ev.StateChanged)[-1].reason[:20]

    def _wait(self, condition, what, seconds=PATIENCE_S):
        def check():
            self._poll()
            return condition()

        wait_for(
            check, seconds, lambda: f"{what}; the run is {self._state}: {self.deployment.leftovers()}", 0.2
        )

    def _poll(self):
        for outage in [item for item in self._outages if item[0] <= time.monotonic()]:
            self._outages.remove(outage)
            outage[1]()
        for process, path in [item for item in self._commands if item[0].poll() is not None]:
            self._commands.remove((process, path))
            self._log(f"{process.args[1]} exits with {process.returncode}: {path.read_text()!r}")
            assert "Traceback" not in path.read_text()
        self.deployment.maintain()
        for event in self._journal.new():
            self._events.append(body := event.body)
            self._state = body.state if isinstance(body, ev.StateChanged) else self._state
            if isinstance(body, ev.StateChanged | ev.Judged | ev.GenerationResumed):
                self._log(body)
        completed = self._state == "completed" or self.deployment.reports_success()
        invariants.same_weights(rows := self._rows(), self._undisturbed)
        invariants.one_training_at_a_time(rows)
        if completed:
            invariants.no_false_completion(rows, self._total)

    def _check_stop(self):
        if self._state != "failed":
            assert self.counts["command pause" if self._state == "paused" else "command cancel"], (
                "nobody asked"
            )
            return
        since = max(index for index, item in enumerate(self._events) if isinstance(item, ev.StateChanged))
        self._wait(lambda: self._of(ev.AlertDelivered, since), "an alert that the run has failed")

    def _check_end(self):
        self._wait(lambda: not self.deployment.leftovers(), "the end of all processes and jobs", 120)
        self._wait(lambda: not self.run.history().outbox, "the last alerts", 120)
        assert "completed" in "".join(self.harness.bot.texts()).lower()
        status = self.run.status()
        assert (status["state"], status["step"]) == ("completed", self._total)
        shared_memory = page_directory(self.run.directory, 1, 1).parent
        if not self.counts["lose_node"]:  # a real one would have lost its shared memory
            self._wait(lambda: not shared_memory.exists(), f"the removal of {shared_memory}", 30)

    def _of(self, kind, since=0):
        return [item for item in self._events[since:] if isinstance(item, kind)]

    def _rows(self):
        return invariants.parse((self.harness.project / "steps.log").read_text())

    def _snapshot_step(self):
        """The step that both ranks' nodes hold, or 0."""
        start = self._rows()[-1].start
        beats = filter(None, map(read_beat, self.run.directory.attempt(start[0]).beats.glob("*")))
        reports = [
            snapshot_report(it) for it in beats if (it.attempt, it.generation) == start for _ in it.workers
        ]
        steps = {report.step if report else 0 for report in reports}
        return steps.pop() if len(reports) == 2 and len(steps) == 1 else 0

    def _log(self, text):
        with (self.harness.folder / "timeline").open("a") as file:
            print(f"{time.strftime('%T')} {text}"[:400], file=file)

    # Faults, with results as in deployments.py

    def kill(self, pick, role):
        return (process := self.deployment.choose(role, pick)) and send(process, signal.SIGKILL)

    def freeze(self, pick, role):
        """One in five of the processes that ciuic can replace stays frozen."""
        if not (process := self.deployment.choose(role, pick)):
            return None
        send(process, signal.SIGSTOP)
        return (role in {"rank", "snapshot-server"} and pick % 5 == 0) or partial(
            send, process, signal.SIGCONT
        )

    def command(self, _pick, verb, *arguments):
        harness = self.harness
        with (path := harness.folder / f"{verb}-{time.monotonic_ns()}.out").open("w") as file:
            place = {"env": harness.environment(), "cwd": harness.project, "stdout": file, "stderr": file}
            self._commands.append((subprocess.Popen([CIUIC, verb, self.run.id, *arguments], **place), path))
        return True

    def fill(self, _pick, folder):
        ballast = self.harness.folder / folder / ".ballast"
        if ballast.exists() or not ballast.parent.is_mount():
            return None
        fill(ballast)
        return ballast.unlink

    def webhook_outage(self, _pick):
        self.harness.bot.script(*[Answer(status=503)] * 1000)
        return self.harness.bot._script.clear

    def edit(self, _pick):
        if not self._script.exists():
            return None
        with self._script.open("a") as file:
            file.write("# edited\n")
        return True

    def close(self):
        for _, end in self._outages:
            end()
        for process, _ in self._commands:
            process.kill()
            process.wait()
