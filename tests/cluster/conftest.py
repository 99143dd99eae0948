"""A real Slurm for each test module, and runs of the stand-in (or of the real trainer) on it."""

import contextlib
import math
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic.config import RunConfig, parse
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.events import Body, Event
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.heartbeat import Heartbeat, read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler.job_states import Row
from ciuic.slurm.scheduler.queue import Job, SlurmQueue
from ciuic.slurm.submission.create import create_run, first_attempt
from ciuic.states import AgentPhase, JobState
from tests.cleanup import afterwards
from tests.cluster import slurm_cluster
from tests.cluster.site.cluster import INSIDE, Site
from tests.cluster.slurm_cluster import PACKAGES, Cluster, missing_programs
from tests.commands import Command
from tests.harness.harness import STANDIN, Harness
from tests.waiting import wait_for
from tests.webhook_server import Robot

pytest.register_assert_rewrite("tests.cluster.faults")

KEY = "11112222-3333-4444-5555-666677778888"
T = TypeVar("T")
ENDS = {"completed", "failed", "cancelled", "paused"}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(item.path).parent == Path(__file__).parent:
            item.add_marker(pytest.mark.slurm)
        if "site" in item.fixturenames and Path(item.path).parent == Path(__file__).parent:
            item.add_marker(pytest.mark.slow)
            item.add_marker(pytest.mark.skipif(not INSIDE, reason="runs in make test-site"))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Four nodes; with accounting only under `make test-site`."""
    missing = missing_programs()
    if missing:
        pytest.skip(f"no Slurm here: {', '.join(missing)} missing; on Debian: apt-get install {PACKAGES}")
    with running(lambda cluster: cluster.up()) as made:
        yield made


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Site:
    """The same cluster, for tests that need the users, limits or Apptainer of `make test-site`."""
    assert isinstance(cluster, Site)
    return cluster


@contextlib.contextmanager
def running(up: Callable[[Cluster], None]) -> Iterator[Cluster]:
    """Own directory, ports and munge; nothing of it is left. The directory's name is short: it holds sockets."""
    directory = Path(tempfile.mkdtemp(prefix="ciuic-slurm-"))
    directory.chmod(0o755)
    made = (Site if INSIDE else Cluster)(directory=directory)
    before = os.environ.get("SLURM_CONF")
    os.environ["SLURM_CONF"] = str(made.conf)
    down = [sys.executable, "-P", slurm_cluster.__file__, "down", f"--directory={directory}"]
    try:
        with afterwards(*(["sudo"] if INSIDE else []), *down):
            up(made)
            yield made
            made.down()  # from here, so that the daemons are reaped
    finally:
        os.environ.pop("SLURM_CONF")
        if before is not None:
            os.environ["SLURM_CONF"] = before


class Field:
    """A `Harness` on the cluster: recipes for Slurm, its queue, and a healed cluster at the end."""

    def __init__(self, cluster: Cluster, folder: Path, robot: Robot) -> None:
        self.cluster, self.robot = cluster, robot
        self.harness = Harness(folder, "my project")
        self.harness.bot.close()
        self.harness.bot = robot
        # Spaces, a quote and Chinese characters on the way to every file: through sbatch, srun and submitit.
        self.move_root("团队 one's runs")
        self.log = self.harness.log
        self.runs: list[RunDir] = []
        self._supervisors: list[Command] = []

    def move_root(self, name: str) -> None:
        self.root = self.harness.root = Root(path=self.harness.folder / name)
        self.root.path.mkdir(exist_ok=True)

    # runs

    def hold(self, *steps: int, **only: int) -> None:
        """The stand-in of each later recipe waits at these steps until `release`, or until it is asked to stop."""
        for step in steps:
            self.harness.gate(step, "pausable", **only)

    def advance(self, run: RunDir) -> int:
        """Let the run train to the first gate that is ten steps or more ahead. Returns its step."""
        ahead = max(losses(run)) + 10
        step = min(gate.step for gate in self.harness.gates if gate.closed and gate.step >= ahead)
        self.release(before=step)
        return self.until_step(run, step)

    def release(self, before: float = math.inf) -> None:
        for gate in self.harness.gates:
            if gate.step < before:
                gate.open()

    def config(self, *arguments: str, **sections: dict[str, Any]) -> RunConfig:
        return parse(self.recipe(*arguments, **sections), source="test", bases=())

    def recipe(self, *arguments: str, **sections: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """The stand-in with these arguments on two nodes; `sections` override what is small here."""
        command = [sys.executable, "-P", str(STANDIN), *arguments]
        found: dict[str, dict[str, Any]] = {
            "run": {"name": "t", "steps": 60},
            "job": {
                "executor": "slurm",
                "nodes": 2,
                "command": command,
                "sbatch": {"gres": "gpu:1"},
                "time_limit_min": 60,
                "signal_before_limit_s": 60,
                "warm": False,
            },
            "data": {"path": "/none"},
            "checkpoint": {"interval_steps": 10, "without_resume": "restart"},
            "monitor": {
                "beat_s": 0.3,
                "hang_floor_s": 3.0,
                "first_step_s": 30.0,
                "node_silent_s": 6.0,
                "unknown_alert_s": 20.0,
            },
            "supervisor": {
                "tick_s": 0.2,
                "queue_s": 1.0,
                "backoff_s": 0.2,
                "backoff_max_s": 2.0,
                "max_failures": 50,
                "in_place_limit": 50,
            },
            "alerts": {"wecom": {"base_url": self.robot.url}},
        }
        if self.harness.gates:
            command += [f"--gates={self.harness.project}", "--step-time=0"]
            found["monitor"] |= {"hang_floor_s": 300.0, "first_step_s": 300.0}
        for name, values in sections.items():
            found[name] = {**found.get(name, {}), **values}
        return found

    def submit(self, config: RunConfig) -> RunDir:
        run = create_run(config, self.root.path)
        self.runs.append(run)
        outcome = first_attempt(run, config)
        assert not outcome.problem, outcome.problem
        return run

    def create(self, config: RunConfig) -> RunDir:
        """A run whose first attempt is left to the supervisor."""
        run = create_run(config, self.root.path)
        self.runs.append(run)
        return run

    # the supervisor

    @property
    def environment(self) -> dict[str, str]:
        return self.harness.environment()

    def supervise(self) -> None:
        self._supervisors.append(self.harness.supervise())

    def kill_supervisor(self) -> None:
        for process in self._supervisors:
            if process.poll() is None:
                process.kill()
                process.wait(10)
        self._supervisors.clear()

    def ciuic(self, *arguments: str) -> str:
        return self.harness.ciuic(*arguments).stdout

    # waiting

    def until_step(self, run: RunDir, step: int, seconds: float = 60) -> int:
        """Every worker of the newest generation has done this step, and a supervisor, if any, has seen the run train."""

        def look() -> int:
            steps = [
                worker.step for beat in beats(run) for worker in beat.workers if worker.exit_code is None
            ]
            return min(steps) if len(steps) >= 2 and min(steps) >= step else 0

        if self._supervisors:
            self.until_event(run, ev.StateChanged, seconds, state="running")
        return wait_for(look, seconds, lambda: f"step {step}\n{self.story(run)}")

    def until_agents(self, run: RunDir, count: int, seconds: float = 60) -> None:
        """So many agents of the newest generation train or stand by: the spares too."""
        up = {AgentPhase.READY, AgentPhase.RUNNING}
        wait_for(
            lambda: sum(beat.phase in up for beat in beats(run)) >= count,
            seconds,
            lambda: f"{count} agents\n{self.story(run)}",
        )

    def until_event(
        self, run: RunDir, kind: type[Body], seconds: float = 60, after: int = 0, **fields: Any
    ) -> Any:
        """The first event of this kind with these fields and a number above `after`."""

        def look() -> Event | None:
            return next(
                (
                    event
                    for event in events(run)
                    if event.seq > after
                    and type(event.body) is kind  # a notice is no verdict
                    and all(getattr(event.body, name) == value for name, value in fields.items())
                ),
                None,
            )

        found = wait_for(look, seconds, lambda: f"{kind.__name__} {fields} after {after}\n{self.story(run)}")
        assert found is not None
        return found

    def recovered(self, run: RunDir, after: int, seconds: float = 60) -> tuple[ev.Judged, ev.Recovered]:
        """The verdict that follows event `after`, and the recovery from it."""
        verdict = self.until_event(run, ev.Judged, seconds, after)
        back = self.until_event(run, ev.Recovered, seconds, verdict.seq)
        return verdict.body, back.body

    def until_end(self, run: RunDir, seconds: float = 90) -> str:
        return wait_for(
            lambda: history(run).state.value if history(run).state.value in ENDS else "",
            seconds,
            lambda: f"the end\n{self.story(run)}",
        )

    def until_gone(self, run: RunDir, seconds: float = 120) -> None:
        """No job of the run is in the queue any more.

        A job cancelled while one of its nodes was dead stays COMPLETING until Slurm resends the request, which it
        does once a minute for jobs that have waited about 25 s.
        """
        wait_for(lambda: not self.live_jobs(run), seconds, lambda: f"no job\n{self.story(run)}")

    # looking

    def live_jobs(self, run: RunDir) -> list[Row]:
        rows = squeue.list_jobs()
        assert rows is not None, "the controller does not answer"
        return [row for row in rows if row.name == run.run_id and row.state.alive]

    def job_state(self, run: RunDir, attempt: int) -> JobState:
        job = Job(run=run, attempt=attempt, job_id=job_id(run, attempt))
        return SlurmQueue().poll([job])[job.key].state

    def story(self, run: RunDir) -> str:
        told = "\n".join(f"{event.seq} {str(event.body)[:260]}" for event in events(run)[-14:])
        newest = history(run).newest
        logs = ""
        if newest is not None:
            place = run.attempt(newest.number)
            paths = [*sorted(place.logs.glob("*")), *sorted(place.submission.glob("*.out"))]
            logs = "".join(f"--- {path.name}\n{path.read_text(errors='replace')[-700:]}\n" for path in paths)
        said = self.log.read_text()[-2500:] if self.log.exists() else ""
        return f"{told}\n{logs}--- supervisor\n{said}\n--- queue\n{self.cluster.run('squeue', '-o', '%i|%T|%r|%N|%k', check=False)}"

    def explain(self, run: RunDir) -> str:
        return self.ciuic("explain", run.run_id, "--lang", "en")

    def close(self) -> None:
        with self.harness:
            self.kill_supervisor()
            if "UP" not in self.cluster.run("scontrol", "ping", check=False):
                self.cluster.stop_controller()
                self.cluster.start_controller()
            for run in self.runs:
                self.cluster.run("scancel", f"--name={run.run_id}", check=False)
            self.release()
            for node in self.cluster.nodes:
                self.cluster.fail_prolog(node, fail=False)
            self.cluster.heal()
            for run in self.runs:
                shutil.rmtree(page_directory(run, 1, 1).parent, ignore_errors=True)


def events(run: RunDir) -> list[Event]:
    return JournalReader(run.journal).new()


def newest(run: RunDir) -> int:
    """Number of the newest event."""
    return max((event.seq for event in events(run)), default=0)


def bodies(run: RunDir, kind: type[T]) -> list[T]:
    return [event.body for event in events(run) if isinstance(event.body, kind)]


def history(run: RunDir) -> History:
    return fold(events(run))


def job_id(run: RunDir, attempt: int = 0) -> str:
    attempts = history(run).attempts
    return next(item.job_id for item in reversed(attempts) if not attempt or item.number == attempt)


def beats(run: RunDir) -> list[Heartbeat]:
    """The beats of the newest generation."""
    control = read_control(run)
    if control is None:
        return []
    found = [read_beat(path) for path in run.attempt(control.attempt).beats.glob("*")]
    return [beat for beat in found if beat and (beat.attempt, beat.generation) == control.at]


def members(run: RunDir) -> tuple[str, ...]:
    """Nodes of the newest generation, rank 0's first."""
    placed = sorted((worker.rank, beat.node) for beat in beats(run) for worker in beat.workers)
    return tuple(node for _, node in placed)


def pid_of(run: RunDir, rank: int) -> int:
    return next(
        worker.pid for beat in beats(run) for worker in beat.workers if worker.rank == rank and worker.pid
    )


def hit(run: RunDir, rank: int, number: int = signal.SIGKILL) -> None:
    os.kill(pid_of(run, rank), number)


def losses(run: RunDir) -> dict[int, float]:
    return {step: row["loss"] for step, row in merged(run).items()}


@pytest.fixture
def field(cluster: Cluster, tmp_path: Path) -> Iterator[Field]:
    with Robot(key=KEY) as robot:
        made = Field(cluster, tmp_path, robot)
        yield made
        made.close()
