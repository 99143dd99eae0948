"""One run under test: what ciuic has recorded of it, and barriers after which that record is current."""

import json
from contextlib import ExitStack

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.formats.snapshots.report import snapshot_report
from ciuic.slurm import local_jobs
from ciuic.slurm.scheduler.queue import Job, LocalQueue
from ciuic.system.process_tree import read_process
from tests.commands import Command
from tests.harness.gates import Gate
from tests.waiting import wait_for


class Run:
    def __init__(self, harness, directory: RunDir):
        self.directory, self.id = directory, directory.run_id
        self._harness = harness

    # The record

    def events(self, kind=object) -> list:
        """The journal's events of this class."""
        found = JournalReader(self.directory.journal).new()
        return [event.body for event in found if isinstance(event.body, kind)]

    def history(self):
        return fold(JournalReader(self.directory.journal).new())

    def verdicts(self) -> list[tuple[int, int, str, str]]:
        return [(item.attempt, item.generation, item.verdict, item.cause) for item in self.events(ev.Judged)]

    def workers(self, attempt=1, generation=None) -> dict:
        """The newest heartbeat of each rank."""
        beats = filter(None, map(read_beat, self.directory.attempt(attempt).beats.glob("*")))
        return {
            item.rank: item
            for beat in beats
            if generation in {None, beat.generation}
            for item in beat.workers
        }

    def heartbeats(self) -> list:
        """Those of the newest attempt."""
        return list(self._heartbeats().values())

    def _heartbeats(self) -> dict:
        control = read_control(self.directory)
        paths = self.directory.attempt(control.attempt).beats.glob("*") if control else ()
        return {path: _read_whole(path) for path in paths if path.stat().st_size}

    def losses(self) -> dict[int, float]:
        return {step: row["loss"] for step, row in merged(self.directory).items() if "loss" in row}

    def status(self) -> dict:
        return json.loads(self._harness.ciuic("status", self.id, "--json").stdout)

    def log(self) -> str:
        """Of all attempts and nodes."""
        paths = sorted(self.directory.attempts.glob("*/logs/*.log"))
        return "".join(path.read_text(errors="replace") for path in paths)

    def describe(self) -> str:
        """The end of the journal and of each log."""
        lines = [str(event)[:300] for event in self.events()[-30:]]
        for path in sorted(self.directory.attempts.glob("*/logs/*")):
            lines += [f"--- {path}", path.read_text(errors="replace")[-3000:]]
        return "\n".join(lines)

    # The processes of a local job

    def agents(self, attempt: int) -> list[local_jobs.Found]:
        return [
            item for item in local_jobs.find(self.directory, attempt) if item.role is local_jobs.Role.AGENT
        ]

    def alive(self) -> list[int]:
        """The attempts that have a living agent."""
        return list(filter(self.agents, self._attempts()))

    def kill_jobs(self) -> None:
        """Whatever has become of the journal and the settings."""
        queue = LocalQueue()
        for job in (Job(run=self.directory, attempt=number) for number in self._attempts()):
            wait_for(
                lambda job=job: queue.cancel(job, force=True) and not queue.poll([job])[job.key].state.alive,
                what="the end of the job",
            )

    def _attempts(self) -> list[int]:
        return sorted(int(path.name) for path in self.directory.attempts.glob("[0-9]*"))

    # Barriers

    def wait_at(self, gate: Gate, ranks=1) -> None:
        """Until so many ranks are held at the gate, their heartbeats show its step, and the run has settled."""
        self.wait(lambda: len(gate.held()) >= ranks, f"{ranks} ranks at {gate}")
        held = {item.pid for item in gate.held().values()}

        def reported():
            workers = (item for beat in self.heartbeats() for item in beat.workers)
            return held <= {item.pid for item in workers if item.step >= gate.step}

        if gate.step:  # before its first step, a rank may be unknown to its agent
            self.wait(reported, f"a heartbeat of each rank at {gate}")
        self.settle()

    def settle(self) -> None:
        """Until each running agent has polled and reported, and a running supervisor has then acted on that.

        The next heartbeat or iteration may have read its input already, so this waits for the one after it.
        """
        before = self._heartbeats()

        def reported():
            return all(
                not is_running(old.pid) or _read_whole(path).sequence >= old.sequence + 2
                for path, old in before.items()
            )

        wait_for(reported, what="a new heartbeat of each agent")
        harness, iterations = self._harness, self._harness.iterations(self.id)
        wait_for(
            lambda: (
                not any(map(is_running, harness.supervisor_pids()))
                or harness.iterations(self.id) >= iterations + 2
            ),
            what="a whole iteration of the supervisor",
        )

    def wait_for_snapshot(self, step: int) -> None:
        """Until every node with ranks holds it. Snapshot servers report on their own schedule."""

        def held():
            reports = [snapshot_report(beat) for beat in self.heartbeats() if beat.workers]
            return reports and all(item and item.step >= step for item in reports)

        self.wait(held, f"the snapshot of step {step}")
        self.settle()

    def pause_at(self, gate: Gate) -> str:
        """The request reaches the ranks while they are held, and the gate then opens. Returns the command's output."""
        output, environment = self._harness.folder / "pause.out", self._harness.environment()
        output.write_text("")
        with ExitStack() as stack:
            with gate.opened_after_signal():
                pause = Command("pause", self.id, "--lang=en", env=environment, stdout=output, stderr=output)
                stack.callback(pause.kill)
            assert pause.wait(120) == 0, output.read_text()
        self.wait_for_state("paused")
        return output.read_text()

    def wait_for_end(self, state="completed", seconds=200):
        return self.wait_for_state(state, seconds)

    def wait_for_state(self, state: str, seconds=200):
        """Returns the history."""
        return self.wait(
            lambda: (found := self.history()).state == state and found, f"the state {state}", seconds
        )

    def wait(self, condition, what: str, seconds=200):
        """The first true value of `condition`. Fails at once if the run ends without one, or a supervisor fails."""

        def check():
            self._harness.supervisor_pids()
            ended = self.history().state.final
            found = condition()
            assert found or not ended, f"the run has ended without {what}; {self._situation()}"
            return found

        return wait_for(check, seconds, lambda: f"{what}; {self._situation()}")

    def _situation(self) -> str:
        history, harness = self.history(), self._harness
        gates = [f"{gate} holds the ranks {sorted(gate.held())}" for gate in harness.gates if gate.closed]
        unsupervised = [] if harness.supervisor_pids() else ["no supervisor is running"]
        return "; ".join([f"it is {history.state} ({history.reason})", *gates, *unsupervised])


def _read_whole(path):
    """A heartbeat is rewritten in place, so a read can be torn."""
    return wait_for(lambda: read_beat(path), what=f"a whole heartbeat in {path}")


def is_running(pid: int) -> bool:
    """Neither dead nor frozen."""
    process = read_process(pid)
    return process is not None and process.alive and process.state not in {"T", "t"}
