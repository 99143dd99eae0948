"""Makes the stored runs of a release: `python -P tests/stored/store_runs.py DATA RELEASE`, with that release installed.

DATA is `tests/data`. The runs record their paths, host and environment, so use a checkout in /opt/ciuic that is installed
with `pip install .`, an empty /srv, a neutral host name that resolves, and `env -i`. Each run is copied while it is
paused, and then continued by the release. The runs with `--id` are in containers, which need root.
"""

import json
import re
import shutil
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.protocol.control import read_control
from ciuic.formats.snapshots.report import snapshot_report
from ciuic.replicas.report import read_report
from ciuic.replicas.target import Kind
from tests.corpus import document
from tests.end_to_end.small import SMALL
from tests.harness.gates import Arrival
from tests.harness.harness import STANDIN, TORCHRUN, Harness
from tests.harness.run import Run
from tests.stored.stored_runs import final_state, logged_losses
from tests.terminal import CIUIC
from tests.waiting import wait_for

SRV = Path("/srv")
RECIPE = Path(__file__).parents[2] / "configs/tiny-local.toml"
SNAPSHOTS = "checkpoint.memory_interval_steps=1"
# Logs, keys, and the harness's own files.
ALWAYS_OMITTED = (
    "logs", "log", "*.log", "*.out", "*.err", "*_submitted.pkl", "snapshots.key", "tensorboard", "__pycache__",
    "gates", "gate.py", "sitecustomize.py", "events",
)  # fmt: skip
# Locks and the executor's files. A run with `--id` keeps them, because a repeated command reads them.
OMITTED = shutil.ignore_patterns(*ALWAYS_OMITTED, "lock", "*.lock", "alive", "submission")
BUILT_IN = (
    *SMALL,
    "run.steps=24",
    "model.hidden_size=16",
    "model.intermediate_size=16",
    "model.attention_heads=2",
    "model.v_head_dim=16",
    "model.router_bias_speed=0",
    "model.experts_per_token=4",  # all of them, or another CPU's rounding can send a token to another expert
    "schedule.warmup=2",
    "checkpoint.interval_steps=10",
    "checkpoint.background=false",
    "data.evaluate_interval_steps=0",
)


def assert_verified(run, *steps):
    checks = {check.at: check for check in run.events(ResumeChecked)}.values()
    assert [(it.step, it.result) for it in checks] == [(step, "verified") for step in steps], checks


def pause_from_snapshot(harness, start, ranks, phase="step"):
    """A rank is killed after step 7 and the run recovers. After step 15 it dies with its supervisor and is paused."""
    first, second = harness.gate(7, phase), harness.gate(15, phase)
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


def copy(harness, run, target, omitted=OMITTED):
    shutil.copytree(run.directory.path, target / "runs" / run.id, ignore=omitted)
    shutil.copytree(harness.project, target / harness.project.name, ignore=omitted)


def store_result(harness, run, target, result):
    assert_verified(run, 7, 15)
    (target / harness.project.name / "continued.json").write_text(json.dumps(result) + "\n")


def store(harness, run, target, result):
    copy(harness, run, target)
    harness.supervise()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    store_result(harness, run, target, result())


def script(name, program, target, *launcher):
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
        assert logged_losses(harness.project) == logged_losses(harness.control(*command))


def average(target):
    """A callback averages the weights. Only ciuic's records hold that state."""
    with Harness(SRV, "average") as harness:
        harness.add("stateful/with_trainer.py")
        harness.add("stateful/shapes.py", "shapes.py")
        command, settings = (sys.executable, "train.py", "average"), ("run.name=stored-average", SNAPSHOTS)
        run = pause_from_snapshot(harness, lambda: harness.run(*command, settings=settings), 1, "average")
        store(harness, run, target, lambda: final_state(harness.project))
        assert final_state(harness.project) == final_state(harness.control(*command))


def with_id(name, nodes, target):
    """A container for each node. A rank is killed after step 7, and SIGTERM makes the run save step 15."""
    with Harness(SRV, name) as harness:
        harness.add("snapshot_loop.py")
        run = Run(harness, harness.root.run(f"stored-{name}"))
        options = harness._options([SNAPSHOTS, "node.interface=lo"])
        words = [CIUIC, "run", "--follow", f"--id={run.id}", *options, "--", sys.executable]
        commands = [[*words, "train.py"]]
        if nodes > 1:  # each node's command has its own index
            commands = [
                [
                    "env",
                    f"NNODES={nodes}",
                    f"NODE_RANK={it}",
                    *words,
                    *TORCHRUN[:2],
                    "train.py",
                    f"--index={it}",
                ]
                for it in range(nodes)
            ]
        (harness.project / "commands.json").write_text(json.dumps(commands, indent=1) + "\n")

        def start():
            return [harness.container(*command, host=f"pod{it}") for it, command in enumerate(commands)]

        first = harness.gate(7)
        second = harness.gate(14 if nodes == 1 else 13)  # several ranks need a step to agree on the save
        boxes = start()
        wait = boxes[0].wait
        wait(lambda: first.arrivals() == nodes, str(first))
        wait(
            lambda: [it.step if it else 0 for it in map(snapshot_report, run.heartbeats())] == [7] * nodes,
            "snapshots",
        )
        boxes[-1].kill_rank(first, nodes - 1)
        first.open()
        wait(lambda: second.arrivals() == nodes and run.events(ev.Recovered), str(second))
        ranks = [
            Arrival(0, it.pid, 0, 0, it.started)  # the gate has their pids in the containers
            for box in boxes
            for it in box.processes()
            if inner_pid(it.pid) in {rank.pid for rank in second.arrived() if boxes[rank.rank] is box}
        ]
        before = {rank: rank.wakeups for rank in ranks}
        for box in boxes:
            box.signal(signal.SIGTERM)
        wait(lambda: all(rank.wakeups != count for rank, count in before.items()), "the request to save")
        second.open()
        assert [box.exit_code() for box in boxes] == [143] * nodes
        copy(harness, run, target, shutil.ignore_patterns(*ALWAYS_OMITTED))
        assert [box.exit_code() for box in start()] == [0] * nodes
        store_result(harness, run, target, logged_losses(harness.project))
        control = harness.control(sys.executable, *(TORCHRUN if nodes > 1 else ()), "train.py")
        assert logged_losses(harness.project) == logged_losses(control)


def inner_pid(pid):
    return int(re.search(r"NSpid:.*?(\d+)\n", Path(f"/proc/{pid}/status").read_text())[1])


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
    script("lightning", "snapshot_lightning.py", runs)
    built_in(runs)
    average(runs)
    with_id("id", 1, runs)
    with_id("nodes", 2, runs)
