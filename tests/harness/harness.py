"""The harness of fault tests: a user's project, a root with its supervisor, and a webhook bot on loopback.

    harness.add("snapshot_loop.py")
    gate = harness.gate(7)
    run = harness.run(sys.executable, "train.py")
    harness.supervise()
    run.wait_at(gate)
    gate.kill()
    run.wait_for_end()

`python` names the interpreter of another installation, such as that of `tests.stored.installation.Released`.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

from ciuic.agent.workers.progress_records import page_directory
from ciuic.config import dump, load
from ciuic.formats.layout import Root, RunDir
from ciuic.slurm.submission.create import create_run, first_attempt
from tests.commands import run_ciuic
from tests.harness.containers import Container
from tests.harness.forked import ForkedSupervisor
from tests.harness.gates import Gate
from tests.harness.run import Run, is_running
from tests.ports import NO_PROVIDERS
from tests.waiting import wait_for
from tests.webhook_server import Robot

PROGRAMS = Path(__file__).parents[1] / "programs"
STANDIN = PROGRAMS.with_name("standin.py")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2")
SETTINGS = (
    "job.executor=local",
    "monitor.beat_s=0.2",
    "monitor.hang_floor_s=300",  # a rank at a gate is no hang, unless the test lowers this
    "supervisor.tick_s=0.1",
    "supervisor.queue_s=1",
    "supervisor.backoff_s=0",
    "alerts.wecom.language=en",
)
UNMANAGED = 'metadata.labels={"ciuic.io/watchdog" = "false"}'


class Harness:
    """A context manager. It ends the runs and supervisors that it has started."""

    controls: Path | None = None  # the session's cache of control runs

    def __init__(self, folder: Path, project="project"):
        self.folder, self.project, self.root = folder, folder / project, Root(path=folder / "runs")
        self._iterations, self._log = folder / "iterations", folder / "supervisor.log"
        for path in (self.project, self.root.path, self._iterations):
            path.mkdir(parents=True, exist_ok=True)
        self._added: list[str] = []
        self.add("gate.py", "gate.py")
        self.bot = Robot(key=str(uuid.uuid4()))
        self.variables: dict[str, str] = {}  # added to the environment of all that starts from now on
        self._supervisors: list[subprocess.Popen] = []
        self.gates: list[Gate] = []
        self._runs: list[Run] = []
        self._created: list[Run] = []
        self._containers: list[Container] = []

    # The program

    def add(self, program: str | Path, name="train.py") -> None:
        """Copy a file of tests/programs, or any other, into the project."""
        shutil.copy(PROGRAMS / program, self.project / name)
        self._added.append(name)

    def gate(self, step: int, phase="step", **only) -> Gate:
        """Create it before the program can get there. `only`: a `rank`, `attempt` or `generation`."""
        self.gates.append(Gate(self.project, step, phase, **only))
        return self.gates[-1]

    def control(self, *command) -> Path:
        """Run a command to its end without ciuic or gates, in a new folder with the added files. Returns that folder.

        The same files, command and environment are run once in a session; later callers get a copy.
        """
        folder, environment = (
            Path(tempfile.mkdtemp(prefix="control-", dir=self.folder)),
            self._user_environment(),
        )
        for name in self._added:
            shutil.copy(self.project / name, folder)
        inputs = [*sorted(folder.iterdir()), *(Path(word) for word in command[1:] if Path(word).is_file())]
        variables = sorted(item for item in environment.items() if not item[0].startswith("PYTEST_"))
        key = repr([command, variables, [(path.name, path.read_bytes()) for path in inputs]])
        cached = (self.controls or self.folder) / f"cached-{hashlib.sha256(key.encode()).hexdigest()}"
        if cached.exists():
            return shutil.copytree(cached, folder, symlinks=True, dirs_exist_ok=True)
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=300
        )
        assert done.returncode == 0, done.stderr[-3000:]
        with suppress(OSError):  # another worker was faster
            shutil.copytree(folder, cached.with_name(folder.name + ".copy"), symlinks=True).rename(cached)
        return folder

    # ciuic

    def run(self, *command, settings=(), python=None) -> Run:
        """`ciuic run` in the project."""
        return self._start("run", *self._options(settings), "--", *command, python=python)

    def submit(self, recipe: Path, *settings: str, python=None) -> Run:
        """`ciuic submit` of a recipe or an sbatch script."""
        return self._start("submit", *self._options(settings), recipe, python=python)

    def train(self, recipe: Path, *settings: str, python=None) -> Run:
        """`submit` for the built-in trainer, with a gate in each phase of its progress record."""
        self.add("gate_trainer.py", "sitecustomize.py")
        gated = f"job.environment.PYTHONPATH={json.dumps(str(self.project))}"
        return self.submit(recipe, gated, *settings, python=python)

    def create(self, recipe: Path, *settings: str, start=True) -> Run:
        """A local run without the harness's settings, made in this process. Without `start`, it has no job yet."""
        config = load(recipe, settings)
        self._created.append(run := self.adopt(create_run(config, self.root.path)))
        if start:
            assert not first_attempt(run.directory, config).problem
        return run

    def standin_recipe(self, *arguments: str, steps=40, nodes=1, ranks=2, settings=()) -> Path:
        """tests/standin.py with `ranks` on each node. Its steps take no time, and its alerts are in Chinese."""
        command = [sys.executable, "-P", str(STANDIN), f"--gates={self.project}", "--step-time=0", *arguments]
        (recipe := self.folder / "standin.toml").write_text(
            f"""
            run = {{name = "t", steps = {steps}}}
            metadata.labels."ciuic.io/watchdog" = "true"
            job = {{nodes = {nodes}, ranks_per_node = {ranks}, warm = false, command = {json.dumps(command)}}}
            checkpoint = {{interval_steps = 5, without_resume = "restart"}}  # also before it has reported
            alerts.wecom.base_url = "{self.bot.url}"
            """
        )
        every = (*SETTINGS, "monitor.beat_s=0.1", "alerts.wecom.language=zh", *settings)
        recipe.write_text(dump(load(recipe, every)))
        return recipe

    def standin(self, *arguments: str, start=True, **recipe) -> Run:
        return self.create(self.standin_recipe(*arguments, **recipe), start=start)

    def standin_at(self, step: int, *arguments: str, nodes=1, ranks=2, **recipe) -> tuple[Run, Gate]:
        """Returns when all its ranks are held at this step. A pause lets them pass, so it saves the next step."""
        gate = self.gate(step, "pausable")
        run = self.standin(*arguments, nodes=nodes, ranks=ranks, **recipe)
        run.wait_at(gate, nodes * ranks)
        return run, gate

    def container(self, *command, **machine) -> Container:
        self._containers.append(Container(self, *command, **machine))
        return self._containers[-1]

    def adopt(self, directory: RunDir) -> Run:
        """A run that was put into the root in another way."""
        self._runs.append(Run(self, directory))
        return self._runs[-1]

    def supervise(self, *options: str, fork=True, **variables: str) -> ForkedSupervisor | subprocess.Popen:
        """A fork saves the imports, but /proc shows its server's arguments and environment."""
        environment = self.environment() | variables
        if fork:
            process = ForkedSupervisor(*options, env=environment, log=self._log, iterations=self._iterations)
        else:
            counting = Path(__file__).with_name("counting.py")
            command = [sys.executable, "-P", counting, self._iterations, "supervise", *options]
            with self._log.open("a") as log:
                process = subprocess.Popen(
                    command, env=environment, stdout=log, stderr=log, start_new_session=True
                )
        self._supervisors.append(process)
        return process

    @property
    def log(self) -> Path:
        """The output of all supervisors."""
        return self._log

    def supervisor_pids(self) -> list[int]:
        """Of the living ones. Fails if one has exited with an error."""
        failed = [process.returncode for process in self._supervisors if (process.poll() or 0) > 0]
        assert not failed, f"a supervisor has exited with {failed[0]}:\n{self._log.read_text()[-1000:]}"
        return [process.pid for process in self._supervisors if process.returncode is None]

    def iterations(self, run_id: str) -> int:
        """How often supervisors have observed this run and done all that was due."""
        path = self._iterations / run_id
        return path.stat().st_size if path.exists() else 0

    def ciuic(self, *arguments, check=True, python=None, **variables) -> subprocess.CompletedProcess[str]:
        """Any command, in the project and to its end."""
        place = {"env": self.environment() | variables, "cwd": self.project}
        if python is None:
            done = run_ciuic(*arguments, **place)
        else:
            command = [python, "-P", "-m", "ciuic", *arguments]
            done = subprocess.run(command, **place, capture_output=True, text=True, check=False)
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done

    def environment(self) -> dict[str, str]:
        ours = {"CIUIC_ROOT": str(self.root.path), "CIUIC_WECOM_KEY": self.bot.key, **NO_PROVIDERS}
        return ours | self._user_environment()

    def _user_environment(self) -> dict[str, str]:
        """A program imports the modules beside it, which the Makefile's PYTHONSAFEPATH would forbid."""
        dropped = ("CIUIC_", "PYTHONSAFEPATH", "LC_", "LANGUAGE", *NO_PROVIDERS)
        kept = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
        return kept | {"LANG": "C.UTF-8"} | self.variables

    def _options(self, settings) -> list[str]:
        every = (*SETTINGS, f"alerts.wecom.base_url={self.bot.url}", *settings)
        return [f"--set={item}" for item in {item.partition("=")[0]: item for item in every}.values()]

    def _start(self, *arguments, python) -> Run:
        return self.adopt(self.root.run(self.ciuic(*arguments, python=python).stdout.split()[-1]))

    def _end(self, run: Run) -> None:
        """A run's state is final before its job has ended."""

        def job_runs():
            return any(is_running(beat.pid) for beat in run.heartbeats())

        if run in self._created:
            run.kill_jobs()
        elif run.directory.journal.exists() and (job_runs() or not run.history().state.final):
            self.ciuic("cancel", run.id, check=False)
            wait_for(lambda: not job_runs(), what=f"the end of the job of {run.id}")

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        with self.bot, ExitStack() as afterwards:  # in reverse order, and each even if another fails
            for run in self._runs:
                shared_memory = page_directory(run.directory, 1, 1).parent
                afterwards.callback(shutil.rmtree, shared_memory, ignore_errors=True)
                afterwards.callback(self._end, run)
            for container in self._containers:
                print(f"--- container\n{container.output()[-3000:]}")
                afterwards.callback(container.kill)
            for gate in self.gates:
                afterwards.callback(gate.open)
            for process in self._supervisors:
                afterwards.callback(process.wait)
                afterwards.callback(process.kill)
            for run in self._runs:
                print(run.describe())  # pytest shows it if the test has failed
            print(self._log.read_text()[-3000:] if self._supervisors else "")
        key = self.bot.key.encode()
        leaks = [path for path in self.folder.rglob("*") if path.is_file() and key in path.read_bytes()]
        assert not leaks, f"the bot's key is in {leaks}"
