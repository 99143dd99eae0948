"""Training that a release has started recovers and continues after an upgrade."""

import fcntl
import json
import shutil
import sys
from itertools import product
from pathlib import Path

import pytest

from contract.journaling._events import AttemptSubmitted, GenerationResumed, Judged, Recovered
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.small import SMALL
from tests.harness.harness import TORCHRUN, Harness
from tests.matrix import cases
from tests.stored.installation import Released
from tests.stored.releases import RELEASED, WITH_HOOK, upgrades
from tests.stored.stored_runs import logged_losses, restore
from tests.trainer.conftest import checks

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]
SCRIPTS = ("trainer", "keep", "lightning")


@pytest.mark.slow
@pytest.mark.parametrize(("release", "upgrade"), upgrades())
def test_a_killed_rank_resumes_with_the_same_losses(harness, corpus, warm, tmp_path, release, upgrade):
    released = Released(tmp_path, release)
    first, second = harness.gate(20, generation=1), harness.gate(22, generation=2)
    settings = (*SMALL, f"data.path={corpus}", "run.steps=30", "checkpoint.interval_steps=8")
    run = harness.train(released.tree / "configs/tiny-local.toml", *settings, python=released.python)
    run.wait_at(first, ranks=2)
    first.kill(rank=1)
    if upgrade == "in place":
        released.upgrade_in_place()
    harness.supervise()
    run.wait_at(second, ranks=2)
    fork_server = "slurm.agent.spawner" if release == "0.1.0" else "slurm.agent.workers.fork_server"
    assert fork_server in Path(f"/proc/{second.pid(1)}/cmdline").read_text(), "the restart is warm"
    second.open()

    run.wait_for_end()
    assert [len(run.events(kind)) for kind in (AttemptSubmitted, Judged, Recovered)] == [1, 1, 1]
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "upgrade", "program"),
    [*((*it, "trainer") for it in upgrades(WITH_HOOK)), *((*it, "loop") for it in upgrades(WITH_HOOK[1:]))],
)
def test_a_script_under_a_released_agent_and_hook_recovers(harness, tmp_path, release, program, upgrade):
    released, gate = Released(tmp_path, release), harness.gate(15)
    harness.add(f"snapshot_{program}.py")
    command, settings = (*TORCHRUN, "train.py"), ["checkpoint.memory_interval_steps=1"]
    run = harness.run(released.python, *command, settings=settings, python=released.python)
    run.wait_at(gate, ranks=2)
    if upgrade == "in place":
        released.upgrade_in_place()
    harness.supervise()
    expected = (10, "") if release == "04f725d" else (15, "memory")  # its scripts have no snapshots
    if expected[1]:
        run.wait_for_snapshot(15)
    run.settle()
    gate.kill(rank=1)

    run.wait_for_end()
    resumed = run.events(GenerationResumed)[-1]
    assert (resumed.step, resumed.tier) == expected
    ours, control = logged_losses(harness.project), logged_losses(harness.control(sys.executable, *command))
    assert ours.keys() == control.keys()
    assert all(ours[step] == loss for step, loss in control.items() if int(step) >= 15)


def test_a_stored_fine_tuning_run_continues_on_its_stored_conversation_shards(harness, tmp_path):
    directory, project = restore("04f725d", "finetune", harness.root.path, tmp_path, harness.bot.url)
    run = harness.adopt(directory)
    harness.supervise()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert [event.step for event in run.events(GenerationResumed)] == [0, 28]
    expected = json.loads((project / "undisturbed.json").read_text())
    assert list(run.losses().values()) == pytest.approx(expected, rel=1e-4)  # from another CPU


@pytest.fixture
def stored(tmp_path, name):
    """The harness around a project of 74934fb4, and its run: paused from the snapshot of step 15."""
    with (RELEASED / f"runs-74934fb4/{name}/continued.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # copies of a run have one folder in shared memory
        with Harness(tmp_path, name) as harness:
            directory, _ = restore("74934fb4", name, harness.root.path, tmp_path, harness.bot.url)
            yield harness, harness.adopt(directory)


def assert_continued(harness, run, losses, step):
    run.wait_for_end()
    assert run.events(GenerationResumed)[-1].step == step
    expected = json.loads((harness.project / "continued.json").read_text())
    found = {str(key): loss for key, loss in losses().items()}
    assert found.keys() >= {key for key in expected if int(key) > step}
    assert found == pytest.approx({key: expected[key] for key in found}, rel=1e-4)  # from another CPU


def remove(*paths):
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.parametrize(
    ("name", "source"),
    cases(
        product(SCRIPTS, ["output", "protected", "replica"]),
        default=[("trainer", "output"), ("keep", "replica")],
    ),
)
def test_a_stored_script_continues_from_each_copy_of_its_flushed_snapshot(stored, source):
    harness, run = stored
    (output,) = harness.project.glob("out/*15*")
    copies = {"output": [output], "protected": [run.directory.path / "protected"]}
    copies["replica"] = list(harness.project.glob("backup/*/step-*"))
    remove(*(path for kind, paths in copies.items() if kind != source for path in paths))
    harness.supervise()
    harness.ciuic("resume", run.id)
    assert_continued(harness, run, lambda: logged_losses(harness.project), 15)
    assert bool(run.events(GenerationResumed)[-1].restored_from) == (source == "replica")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "keep"])
def test_a_new_run_continues_from_the_replica_of_a_stored_run_that_was_lost(stored):
    harness, lost = stored
    remove(lost.directory.path, harness.project / "out")
    settings = (f"backup.directory={harness.project / 'backup'}", f"checkpoint.from_run={lost.id}")
    run = harness.run(sys.executable, *TORCHRUN, "train.py", settings=settings)
    harness.supervise()
    assert_continued(harness, run, lambda: logged_losses(harness.project), 15)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["keep"])
def test_a_stored_loop_continues_from_a_checkpoint_that_keep_wrote(stored):
    harness, run = stored
    remove(
        harness.project / "out/step-15", run.directory.path / "protected", *harness.project.glob("backup/*")
    )
    harness.supervise()
    harness.ciuic("resume", run.id, "--set=checkpoint.protect=false")
    assert_continued(harness, run, lambda: logged_losses(harness.project), 10)


@pytest.mark.parametrize("name", ["builtin"])
@pytest.mark.parametrize("step", cases([15, 10], default=[15]))
def test_the_stored_built_in_trainer_continues_from_its_flushed_snapshot_and_its_checkpoint(stored, step):
    harness, run = stored
    if step == 10:
        remove(run.directory.checkpoint(15, 1, 2))
    harness.supervise()
    harness.ciuic("resume", run.id)
    assert_continued(harness, run, run.losses, step)
    assert [(it.step, it.unchecked) for it in checks(run.directory, 1, attempt=2)] == [
        (step, ("everything",))
    ]
