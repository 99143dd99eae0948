"""Makes the stored runs of a release: `python -P tests/stored/store_runs.py DATA RELEASE`, with that release installed.

DATA is `tests/data`. The runs record their paths, host and environment, so use a checkout in /opt/ciuic that is installed
with `pip install .`, an empty /srv, a neutral host name that resolves, and `env -i`. Each run is copied while it is
paused, and then continued by the release.
"""

import json
import shutil
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))

from contract.copies.report import read_report
from contract.copies.target import Kind
from contract.journaling import _events as ev
from contract.protocol.control import read_control
from tests.corpus import document
from tests.end_to_end.small import SMALL
from tests.harness.harness import STANDIN, TORCHRUN, Harness
from tests.stored.stored_runs import logged_losses
from tests.waiting import wait_for

SRV = Path("/srv")
RECIPE = Path(__file__).parents[2] / "configs/tiny-local.toml"
SNAPSHOTS = "checkpoint.memory_interval_steps=1"
# Locks, logs, keys, the executor's files, and the harness's own.
OMITTED = shutil.ignore_patterns(
    "lock", "*.lock", "alive", "logs", "submission", "snapshots.key", "tensorboard", "__pycache__",
    "gates", "gate.py", "sitecustomize.py", "events",
)  # fmt: skip
BUILT_IN = (
    *SMALL,
    "run.steps=24",
    "model.hidden_size=16",
    "model.router_bias_speed=0",
    "model.experts_per_token=4",  # all of them, or another CPU's rounding can send a token to another expert
    "schedule.warmup=2",
    "checkpoint.interval_steps=10",
    "checkpoint.background=false",
    "data.evaluate_interval_steps=0",
)


def pause_from_snapshot(harness, start, ranks):
    """A rank is killed after step 7 and the run recovers. After step 15 it dies with its supervisor and is paused."""
    first, second = harness.gate(7), harness.gate(15)
    run = start()
    supervisor = harness.supervise()
    for gate in (first, second):
        run.wait_at(gate, ranks)
        run.wait_for_snapshot(gate.step)
        if gate is second:
            supervisor.terminate()
            supervisor.wait()
        gate.kill(ranks - 1)
    run.wait(lambda: any(run.directory.attempt(1).exits.glob("g0002-*")), "the exit record")
    harness.ciuic("pause", run.id)
    run.wait_for_end("paused")
    newest = run.events(ev.CheckpointSeen)[-1]
    assert (newest.step, newest.flushed) == (15, True), newest
    return run


def store(harness, run, target, losses):
    shutil.copytree(run.directory.path, target / "runs" / run.id, ignore=OMITTED)
    shutil.copytree(harness.project, target / harness.project.name, ignore=OMITTED)
    harness.supervise()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    (target / harness.project.name / "continued.json").write_text(json.dumps(losses()) + "\n")


def script(name, program, target, *launcher, exact=True):
    with Harness(SRV, name) as harness:
        harness.add(program)
        (harness.project / "backup").mkdir()
        command = (sys.executable, *launcher, "train.py")
        backup = (
            f"backup.directory={harness.project}/backup",
            "backup.period_minutes=0",
            "backup.keep_last=1",
        )
        settings = (f"run.name=stored-{name}", SNAPSHOTS, *backup)
        run = pause_from_snapshot(
            harness, lambda: harness.run(*command, settings=settings), 2 if launcher else 1
        )
        supervisor = harness.supervise()
        wait_for(lambda: (read_report(run.directory, Kind.BACKUP).newest or [0])[0] == 15, what="the replica")
        supervisor.terminate()
        supervisor.wait()
        store(harness, run, target, lambda: logged_losses(harness.project))
        assert not exact or logged_losses(harness.project) == logged_losses(harness.control(*command))


def built_in(target):
    with Harness(SRV, "builtin") as harness:
        (SRV / "text.txt").write_text(document(0, lines=1200), encoding="utf-8")
        harness.ciuic("trainer", "prepare-data", "data", "--source", SRV / "text.txt", "--validation", "0")
        settings = ("run.name=stored-builtin", f"data.path={harness.project}/data", SNAPSHOTS, *BUILT_IN)
        run = pause_from_snapshot(harness, lambda: harness.train(RECIPE, *settings), 2)
        store(harness, run, target, run.losses)


def live(target):
    """The run of `written-before`: it has recovered from a kill, and its supervisor is then killed."""
    with Harness(SRV, "standin") as harness:
        harness.add(STANDIN)
        first, second = harness.gate(90), harness.gate(130)
        job = f"job.command={json.dumps([sys.executable, str(harness.project / 'train.py')])}"
        (recipe := harness.project / "up.toml").write_text('run.name = "up"\nrun.steps = 900\n')
        run = harness.submit(
            recipe, job, "job.ranks_per_node=2", "checkpoint.interval_steps=40", "monitor.hang_floor_s=3"
        )
        supervisor = harness.supervise()
        run.wait_at(first, 2)
        first.kill(1)
        run.wait_at(second, 2)
        supervisor.kill()
        assert read_control(run.directory).at == (1, 2)
        shutil.copytree(run.directory.path, target, ignore=OMITTED)


if __name__ == "__main__":
    data, release = Path(sys.argv[1]), sys.argv[2]
    runs = data / f"released/runs-{release}"
    live(data / "written-before" / release)
    script("trainer", "snapshot_trainer.py", runs, *TORCHRUN)
    script("keep", "snapshot_loop.py", runs, *TORCHRUN)
    script("lightning", "snapshot_lightning.py", runs, exact=False)  # its checkpoint has no data position
    built_in(runs)
