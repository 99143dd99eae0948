"""Training runs for the fault benchmarks: under ciuic or a peer's launcher, observed and signalled from outside."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from ciuic.config import dump, load
from ciuic.config.sections.alerts import Alerts
from ciuic.formats.journal.events import StateChanged
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.layout import Root, RunDir, parse_metrics_name
from ciuic.formats.protocol.heartbeat import Heartbeat, read_beat

HERE = Path(__file__).resolve().parent.parent
RECIPE = HERE / "configs" / "tiny-local.toml"
CIUIC = (sys.executable, "-P", "-m", "ciuic")
GIVE_UP_S = 600.0
SETTINGS = (
    "run.steps=100000",
    "data.evaluate_interval_steps=0",
    "monitor.hang_floor_s=6",
    "monitor.hang_grace_s=120",
)
# Faults come seconds apart here, not hours: the protection against crash loops must not delay or end the run.
NO_BUDGET = (
    "supervisor.backoff_s=0",
    "supervisor.in_place_limit=1000",
    "supervisor.max_failures=1000",
    "supervisor.same_failure_limit=100",
)

Generation = tuple[int, int]  # attempt, generation


def wait(condition: Callable[[], object], seconds: float, every_s: float = 0.005) -> bool:
    """Whether it came true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(every_s)
    return True


def generations(run: RunDir) -> dict[Generation, Path]:
    """The metrics files of the generations that have completed a step."""
    return {
        key: path
        for path in run.metrics.glob("*.jsonl")
        if (key := parse_metrics_name(path.name)) and path.stat().st_size
    }


def rows(path: Path) -> list[dict[str, Any]]:
    """The complete lines of a metrics file."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def newest_step(path: Path) -> int:
    """Reads only the end of the file: polling takes processor time from the training."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 8192))
        lines = file.read().split(b"\n")[:-1]
    return int(json.loads(lines[-1])["step"]) if lines else 0


def children(pid: int) -> Iterator[int]:
    """All descendants."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                for child in (task / "children").read_text().split():
                    yield int(child)
                    yield from children(int(child))


def send(pids: Sequence[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_together(pids: Sequence[int]) -> None:
    """All are stopped first, so that none can react to the death of another."""
    send(pids, signal.SIGSTOP)
    send(pids, signal.SIGKILL)


@dataclass(frozen=True)
class Launched:
    """A run and the process that restarts it: ciuic's supervisor, or a peer's launcher."""

    run: RunDir
    process: subprocess.Popen[bytes]

    def until(self, condition: Callable[[], object], what: str, every_s: float = 0.005) -> float:
        """The time at which it came true. Raises SystemExit if it does not."""
        wait(lambda: condition() or self.process.poll() is not None, GIVE_UP_S, every_s)
        now = time.monotonic()
        if not condition():
            raise SystemExit(f"{self.run.path}: gave up waiting for {what}")
        return now

    def rank(self, rank: int) -> int:
        """The pid of a rank."""
        for child in children(self.process.pid):
            with suppress(OSError):
                if f"RANK={rank}".encode() in Path(f"/proc/{child}/environ").read_bytes().split(b"\0"):
                    return child
        raise RuntimeError(f"the launcher has no child with RANK={rank}")


# ciuic


class Supervised(Launched):
    def beats(self, generation: Generation) -> list[Heartbeat]:
        found = map(read_beat, sorted(self.run.attempt(generation[0]).beats.glob("*")))
        return [beat for beat in found if beat and (beat.attempt, beat.generation) == generation]

    def rank(self, rank: int) -> int:
        return next(worker.pid for worker in self._beat_of(rank).workers if worker.rank == rank)

    def node(self, rank: int) -> list[int]:
        """Every process of a rank's node."""
        agent = self._beat_of(rank).pid
        return [agent, *children(agent)]

    def state(self) -> str:
        bodies = (event.body for event in JournalReader(self.run.journal).new())
        return ["", *(body.state for body in bodies if type(body) is StateChanged)][-1]

    def command(self, name: str) -> None:
        """`ciuic NAME RUN`."""
        arguments = [name, self.run.run_id, "--root", str(self.run.path.parent)]
        subprocess.run([*CIUIC, *arguments], check=False, cwd=HERE, capture_output=True)

    def _beat_of(self, rank: int) -> Heartbeat:
        newest = max(generations(self.run))
        found: list[Heartbeat] = []

        def look() -> bool:
            found.extend(
                beat
                for beat in self.beats(newest)
                if any(worker.rank == rank and worker.pid for worker in beat.workers)
            )
            return bool(found)

        if not wait(look, 10):
            raise RuntimeError(f"no heartbeat of {newest} names rank {rank}")
        return found[0]


def _inject(folder: Path, probes: Mapping[str, str]) -> str:
    """The PYTHONPATH under which processes run these probes."""
    folder.mkdir()
    lines = ["import sys", f"sys.path.append({str(HERE)!r})"]
    lines += [f"if {word!r} in sys.orig_argv: {code}" for word, code in probes.items()]
    (folder / "sitecustomize.py").write_text("\n".join(lines))
    return os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))


@contextmanager
def supervised(
    root: Path, settings: Sequence[str], probes: Mapping[str, str] | None = None
) -> Iterator[Supervised]:
    """The demo's recipe with these settings, submitted under a supervisor of its own; cancelled at the end.

    `probes`: a word of a command line → the code that such a process of the job runs first.
    """
    environment = {"PYTHONPATH": _inject(root.with_suffix(".probes"), probes)} if probes else {}
    with submitted(root, "submit", [str(RECIPE)], settings, environment) as launched:
        yield launched


@contextmanager
def submitted(
    root: Path, verb: str, arguments: Sequence[str], settings: Sequence[str], variables: Mapping[str, str]
) -> Iterator[Supervised]:
    """`ciuic VERB ARGUMENTS` under a supervisor of its own, both with these variables; cancelled at the end."""
    environment = {**os.environ, **variables}
    for name in Alerts().secrets:  # these faults alert nobody
        environment.pop(name, None)
    overrides = [part for item in settings for part in ("--set", item)]
    submit = [*CIUIC, verb, "--root", str(root), *overrides, *arguments]
    with root.with_suffix(".log").open("wb") as log:
        done = subprocess.run(submit, capture_output=True, text=True, cwd=HERE, env=environment, check=False)
        if done.returncode:
            raise SystemExit(done.stderr)
        supervisor = subprocess.Popen(
            [*CIUIC, "supervise", "--root", str(root)], stdout=log, stderr=log, cwd=HERE, env=environment
        )
    launched = Supervised(Root(path=root).run(done.stdout.split()[-1]), supervisor)
    try:
        yield launched
    finally:
        launched.command("cancel")
        supervisor.terminate()
        supervisor.wait(30)


# peers


def packages(venv: Path) -> Path:
    return next((venv.resolve() / "lib").glob("python3*/site-packages"))


def version(venv: Path, name: str) -> str:
    """Of a package in a peer's environment."""
    return next(iter(metadata.distributions(name=name, path=[str(packages(venv))]))).version


def torchrun(restarts: int) -> list[str]:
    """`torchrun --max-restarts`: its workers resume from the newest checkpoint."""
    return [
        sys.executable, "-P", "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2",
        f"--max-restarts={restarts}", "-m", "ciuic.trainer",
    ]  # fmt: skip


def ft_launcher(venv: Path, restarts: int, script: Sequence[str] = ()) -> list[str]:
    """`ft_launcher` of nvidia-resiliency-ext from its own environment; workers are ours and send it a heartbeat a step.

    Its limits are 60 s until the first step, then 8 s; looked at each second. They do not apply to a `script` with its
    arguments, which replaces our worker and never connects to the rank monitor.
    """
    return [
        str(venv.resolve() / "bin" / "ft_launcher"), "--nnodes=1", "--nproc-per-node=2", "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", f"--max-restarts={restarts}",
        "--monitor-interval=0.1", "--ft-workload-check-interval=1", "--ft-initial-rank-heartbeat-timeout=60",
        "--ft-rank-heartbeat-timeout=8", "--no-python", sys.executable, "-P",
        *(script or (str(HERE / "benchmarks" / "ft_worker.py"), str(packages(venv)))),
    ]  # fmt: skip


@contextmanager
def under_peer(command: Sequence[str], path: Path, settings: Sequence[str]) -> Iterator[Launched]:
    """The same recipe under a launcher that restarts its workers itself; all of it is killed at the end."""
    recipe = path.with_suffix(".toml")
    recipe.write_text(dump(load(RECIPE, settings)))
    # The prebuilt operators that ciuic uses, so that neither compiles.
    extensions = Path(sys.prefix) / "share" / "ciuic" / "torch_extensions"
    environment = {"PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1", "TORCH_EXTENSIONS_DIR": str(extensions)}
    with started([*command, "--config", str(recipe), "--run-dir", str(path)], path, environment) as launched:
        yield launched


@contextmanager
def started(command: Sequence[str], path: Path, variables: Mapping[str, str]) -> Iterator[Launched]:
    """A command without ciuic, with its log beside `path`; all of it is killed at the end."""
    with path.with_suffix(".log").open("wb") as log:
        launcher = subprocess.Popen(
            command,
            stdout=log, stderr=log, cwd=path.parent, start_new_session=True, env={**os.environ, **variables},
        )  # fmt: skip
    try:
        yield Launched(RunDir(path=path), launcher)
    finally:
        if launcher.poll() is None:
            kill_together([launcher.pid, *children(launcher.pid)])
        launcher.wait(30)
