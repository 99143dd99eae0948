"""`ciuic demo`: trains a small model, injects faults with signals and shows the recovery and its alerts."""

import os
import secrets
import signal
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ciuic.config.sections.alerts import VARIABLES
from ciuic.formats.journal.events import Body, GenerationResumed, Judged, Recovered, StateChanged
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat, read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.messages import Message, localize
from ciuic.supervisor.core.messages.snapshots import source
from ciuic.supervisor.demo.display import Display
from ciuic.supervisor.demo.receiver import receiver
from ciuic.supervisor.demo.starter import CORPUS, DemoError, prepare_arguments, run_ciuic
from ciuic.system import files
from ciuic.system.installation import module_command

_CIUIC = tuple(module_command("ciuic"))
_KEY_VARIABLE = "CIUIC_WECOM_KEY"
# These configure the user's real supervisor: the demo must not use its ports, receivers or dead man's switch.
_NOT_INHERITED = (*VARIABLES, "CIUIC_PING_URL", "CIUIC_METRICS_PORT", "CIUIC_PAGE_")
_GIVE_UP_S = 900.0  # on a busy machine; a quiet one needs half a minute


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A signal that a rank gets from outside once it has completed so many steps."""

    step: int
    rank: int
    number: signal.Signals


STEPS = 50
FAULTS = (
    Fault(step=10, rank=1, number=signal.SIGKILL),
    Fault(step=27, rank=0, number=signal.SIGSTOP),
)


def write_recipe(root: Path) -> Path:
    """Copy the demo's recipe under `root`, so that its corpus is prepared there and not in the installation."""
    recipe = root / ".demo" / "recipe.toml"
    recipe.parent.mkdir(parents=True, exist_ok=True)
    files.replace_file(recipe, Path(__file__).with_name("recipe.toml").read_bytes())
    return recipe


def tell_the_story(recipe: Path, root: Path, display: Display) -> bool:
    """Run the demo. True when the run completed and recovered from every fault.

    Raises:
        DemoError: something is missing, or the run did not come to its end.
    """
    root.mkdir(parents=True, exist_ok=True)
    _prepare_data(recipe, display)
    key, alerts = secrets.token_hex(16), list[str]()
    with receiver(key, alerts) as url:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)
        }
        environment[_KEY_VARIABLE] = key
        started = time.monotonic()
        run = _submit(recipe, root, url, environment, display.language)
        display.say("submitted", run=run.run_id)
        with _cancelled_on_the_way(run, environment), _supervisor(root, run, environment) as supervisor:
            state = _follow(run, alerts, display, supervisor)
            _wait(lambda: not fold(JournalReader(run.journal).new()).outbox, 10.0)
        display.summary(
            run,
            _recoveries(run),
            list(merged(run).values()),
            alerts,
            seconds=time.monotonic() - started,
        )
    return state == "completed" and len(_recoveries(run)) == len(FAULTS)


def _prepare_data(recipe: Path, display: Display) -> None:
    """Token shards from the standard library, unless they are there already."""
    target = recipe.parent / tomllib.loads(recipe.read_text("utf-8")).get("data", {}).get(
        "path", f"../{CORPUS}"
    )
    if (target / "index.json").exists():
        return
    display.say("prepare")
    run_ciuic(prepare_arguments(target))


def _submit(recipe: Path, root: Path, url: str, environment: dict[str, str], language: str) -> RunDir:
    settings = [
        "run.name=demo",
        f"run.steps={STEPS}",
        "monitor.beat_s=0.2",
        "monitor.hang_floor_s=3",
        f'alerts.wecom.base_url="{url}"',
        f"alerts.wecom.language={language}",
    ]
    options = [f"--set={setting}" for setting in settings]
    output = run_ciuic(["submit", str(recipe), "--root", str(root), *options], environment)
    return Root(path=root).run(output.split()[-1])


@contextmanager
def _supervisor(root: Path, run: RunDir, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """The supervisor as a process of its own, as on a cluster; ended by its pid."""
    with (root / f"{run.run_id}-supervisor.log").open("wb") as log:
        process = subprocess.Popen(
            [*_CIUIC, "supervise", "--root", str(root)],
            env=environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()


@contextmanager
def _cancelled_on_the_way(run: RunDir, environment: dict[str, str]) -> Iterator[None]:
    """Whoever leaves before the end (Ctrl-C, the time) leaves no training behind."""
    try:
        yield
    except BaseException:
        subprocess.run(
            [*_CIUIC, "cancel", run.run_id, "--root", str(run.path.parent)],
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            check=False,
        )
        raise


def _follow(run: RunDir, alerts: list[str], display: Display, supervisor: subprocess.Popen[bytes]) -> str:
    """Watch until the run is at its end, hurting it on the way. Returns the final state."""
    journal = JournalReader(run.journal)
    waiting = list(FAULTS)
    told = 0
    deadline = time.monotonic() + _GIVE_UP_S
    state = ""
    with display.progress(STEPS):
        while state not in {"completed", "failed", "cancelled"}:
            if time.monotonic() > deadline:
                raise DemoError(
                    Message("demo.timed_out", seconds=_GIVE_UP_S, run=run.run_id, root=run.path.parent)
                )
            if supervisor.poll() is not None:
                raise DemoError(Message("demo.supervisor_exited", log=f"{run.path}-supervisor.log"))
            rows = list(merged(run).values())
            for event in journal.new():
                state = event.body.state if isinstance(event.body, StateChanged) else state
                _tell(event.body, display)
            for text in alerts[told:]:
                display.alert(text)
                told += 1
            display.update(rows, state)
            if waiting and _hurt(run, waiting[0], display):
                waiting.pop(0)
            time.sleep(0.1)
    return state


def _tell(body: Body, display: Display) -> None:
    match body:
        case Judged():
            display.say("verdict", reason=localize(body.reason, display.language))
        case GenerationResumed() if body.generation > 1 or body.attempt > 1:
            said = source(body.tier, body.fallback, body.restored_from)
            code = "resumed_from" if said else "resumed"
            display.say(code, step=body.step, generation=body.generation, source=said)
        case Recovered():
            display.say("recovered", step=body.step, detect=body.detect_s, restart=body.restart_s)
        case _:
            pass


def _hurt(run: RunDir, fault: Fault, display: Display) -> bool:
    """Send the signal if its step has come and nothing else is being recovered."""
    worker = _worker(run, fault.rank)
    if worker is None or worker.step < fault.step:
        return False
    display.say("hurt", signal=fault.number.name, rank=fault.rank, step=worker.step)
    os.kill(worker.pid, fault.number)
    return True


def _worker(run: RunDir, rank: int) -> WorkerHeartbeat | None:
    """The living worker with this rank in the newest generation."""
    control = read_control(run)
    if control is None:
        return None
    for path in run.attempt(control.attempt).beats.glob("*"):
        beat = read_beat(path)
        if beat is None or (beat.attempt, beat.generation) != control.at:
            continue
        for worker in beat.workers:
            if worker.rank == rank and worker.exit_code is None and worker.pid > 0:
                return worker
    return None


def _recoveries(run: RunDir) -> list[Recovered]:
    return [event.body for event in JournalReader(run.journal).new() if isinstance(event.body, Recovered)]


def _wait(condition: Callable[[], bool], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)
