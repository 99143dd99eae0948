"""Training that a release has started recovers and continues after an upgrade."""

import fcntl
import json
import shutil
import sys
from itertools import product
from pathlib import Path

import pytest

from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import AttemptSubmitted, GenerationResumed, Judged, Recovered
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.small import SMALL
from tests.harness.harness import TORCHRUN, Harness
from tests.harness.run import Run
from tests.matrix import cases
from tests.stored.installation import Released
from tests.stored.releases import RELEASED, RELEASES, WITH_HOOK
from tests.stored.stored_runs import final_state, logged_losses, restore, stored_commands

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]
SCRIPTS = ("trainer", "keep", "lightning")
WITH_SNAPSHOTS, WITH_FINGERPRINTS = ("74934fb4", "f7408943"), ("f7408943",)
# What a verified resume of a stored run names. The built-in trainer's checkpoint has the paths of before `restore`.
FINDINGS = {
    "lightning": {"restored": ("model.scale",)},
    "average": {"restored": ("Average.mean", "Average.count")},
    "builtin": {"changed": ("data.path", "run.root")},
}


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_a_killed_rank_resumes_with_the_same_losses(harness, corpus, warm, tmp_path, release):
    released = Released(tmp_path, release)
    first, second = harness.gate(20, generation=1), harness.gate(22, generation=2)
    settings = (*SMALL, f"data.path={corpus}", "run.steps=30", "checkpoint.interval_steps=8")
    if (
        release in WITH_SNAPSHOTS
    ):  # they run on today's DeepSpeed, under which they cannot load their snapshots
        settings += ("checkpoint.memory=false",)
    run = harness.train(released.tree / "configs/tiny-local.toml", *settings, python=released.python)
    run.wait_at(first, ranks=2)
    first.kill(rank=1)
    harness.supervise()
    run.wait_at(second, ranks=2)
    fork_server = "slurm.agent.spawner" if release == "0.1.0" else "slurm.agent.workers.fork_server"
    assert fork_server in Path(f"/proc/{second.pid(1)}/cmdline").read_text(), "the restart is warm"
    second.open()

    run.wait_for_end()
    assert [len(run.events(kind)) for kind in (AttemptSubmitted, Judged, Recovered)] == [1, 1, 1]
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_a_run_that_is_paused_for_an_upgrade_in_place_continues(harness, corpus, warm, tmp_path, release):
    released, gate = Released(tmp_path, release), harness.gate(12)
    settings = (*SMALL, f"data.path={corpus}", "run.steps=30", "checkpoint.interval_steps=8")
    run = harness.train(released.tree / "configs/tiny-local.toml", *settings, python=released.python)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    run.pause_at(gate)
    released.upgrade_in_place()
    harness.ciuic("resume", run.id)

    run.wait_for_end()
    resumed = run.events(GenerationResumed)[-1]
    assert (resumed.attempt, resumed.step > 12) == (2, True)
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "program"), [*product(WITH_HOOK, ["trainer"]), *product(WITH_HOOK[1:], ["loop"])]
)
def test_a_script_under_a_released_agent_and_hook_recovers(harness, tmp_path, release, program):
    released, gate = Released(tmp_path, release), harness.gate(15)
    harness.add(f"snapshot_{program}.py")
    command, settings = (*TORCHRUN, "train.py"), ["checkpoint.memory_interval_steps=1"]
    run = harness.run(released.python, *command, settings=settings, python=released.python)
    run.wait_at(gate, ranks=2)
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
def stored(tmp_path, release, name):
    """The harness around a project of a release, and its run: paused with a checkpoint of step 15."""
    with (RELEASED / f"runs-{release}/{name}/continued.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # copies of a run have one folder in shared memory
        with Harness(tmp_path, name) as harness:
            directory, _ = restore(release, name, harness.root.path, tmp_path, harness.bot.url)
            # The harness ends its containers. It would take their pids for this machine's.
            yield harness, Run(harness, directory) if name == "nodes" else harness.adopt(directory)


def continued(harness):
    return json.loads((harness.project / "continued.json").read_text())


def assert_continued(harness, run, losses, step):
    run.wait_for_end()
    assert run.events(GenerationResumed)[-1].step == step
    expected = continued(harness)
    found = {str(key): loss for key, loss in losses().items()}
    assert found.keys() >= {key for key in expected if int(key) > step}
    assert found == pytest.approx({key: expected[key] for key in found}, rel=1e-4)  # from another CPU


def new_check(run):
    """That of the newest resume by today's code."""
    return [check for check in run.events(ResumeChecked) if check.attempt > 1][-1]


def assert_checked(run, release, name, step):
    """Without a fingerprint, everything is unchecked."""
    expected = FINDINGS.get(name, {}) if release in WITH_FINGERPRINTS else {"unchecked": ("everything",)}
    assert new_check(run) == ResumeChecked(attempt=2, generation=1, step=step, **expected)


def remove(*paths):
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def resume(harness, run, *options):
    harness.supervise()
    harness.ciuic("resume", run.id, *options)


def resume_without_step_15(harness, run):
    project = harness.project
    outputs = [*project.glob("out/*15*"), *project.glob("average/*15")]
    remove(*outputs, run.directory.path / "protected/kept", *project.glob("backup/*"))
    resume(harness, run, "--set=checkpoint.protect=false")


def edit_script(harness, old, new):
    script = harness.project / "train.py"
    assert old in script.read_text()
    script.write_text(script.read_text().replace(old, new))


@pytest.mark.parametrize(
    ("release", "name", "source"),
    cases(
        product(WITH_SNAPSHOTS, SCRIPTS, ["output", "protected", "replica"]),
        default=[("74934fb4", "keep", "replica")],
    ),
)
def test_a_stored_script_continues_from_each_copy_of_its_flushed_snapshot(stored, release, name, source):
    harness, run = stored
    (output,) = harness.project.glob("out/*15*")
    copies = {"output": [output], "protected": [run.directory.path / "protected/kept"]}
    copies["replica"] = list(harness.project.glob("backup/*/step-*"))
    remove(*(path for kind, paths in copies.items() if kind != source for path in paths))
    resume(harness, run)
    assert_continued(harness, run, lambda: logged_losses(harness.project), 15)
    assert bool(run.events(GenerationResumed)[-1].restored_from) == (source == "replica")
    assert_checked(run, release, name, 15)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "keep"])
@pytest.mark.parametrize("release", WITH_SNAPSHOTS)
def test_a_new_run_continues_from_the_replica_of_a_stored_run_that_was_lost(stored):
    harness, lost = stored
    remove(lost.directory.path, harness.project / "out")
    settings = (f"backup.directory={harness.project / 'backup'}", f"checkpoint.from_run={lost.id}")
    run = harness.run(sys.executable, *TORCHRUN, "train.py", settings=settings)
    harness.supervise()
    assert_continued(harness, run, lambda: logged_losses(harness.project), 15)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        ("74934fb4", "keep", 10),
        ("f7408943", "keep", 10),
        ("f7408943", "trainer", 10),
        ("f7408943", "lightning", 8),
    ],
)
def test_a_stored_script_continues_from_its_own_checkpoint(stored, release, name, step):
    harness, run = stored
    resume_without_step_15(harness, run)
    assert_continued(harness, run, lambda: logged_losses(harness.project), step)
    assert_checked(run, release, name, step)


@pytest.mark.parametrize("name", ["builtin"])
@pytest.mark.parametrize(
    ("release", "step"), cases(product(WITH_SNAPSHOTS, [15, 10]), default=[("f7408943", 15)])
)
def test_the_stored_built_in_trainer_continues_from_its_flushed_snapshot_and_its_checkpoint(
    stored, release, name, step
):
    harness, run = stored
    if step == 10:
        remove(run.directory.checkpoint(15, 1, 2))
    resume(harness, run)
    assert_continued(harness, run, run.losses, step)
    assert_checked(run, release, name, step)


@pytest.mark.parametrize(("release", "name"), [("f7408943", "average")])
@pytest.mark.parametrize("step", cases([15, 12], default=[15]))
def test_state_that_only_a_stored_record_holds_is_restored(stored, release, name, step):
    harness, run = stored
    (resume if step == 15 else resume_without_step_15)(harness, run)
    run.wait_for_end()
    assert_checked(run, release, name, step)
    expected = {key: pytest.approx(values, rel=1e-4) for key, values in continued(harness).items()}
    assert final_state(harness.project) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), [("f7408943", "keep")])
def test_a_stored_fingerprint_stops_a_load_that_changes_the_weights(stored):
    harness, run = stored
    hook = "model.module.register_load_state_dict_post_hook(lambda it, _: it[0].reset_parameters())"
    edit_script(harness, "state = ciuic_progress.keep(", f"{hook}\nstate = ciuic_progress.keep(")
    resume(harness, run)
    run.wait_for_end("failed")
    snapshot = next(item.reason for item in run.events(Judged) if item.attempt == 2)
    checkpoint = run.history().reason
    assert "the snapshot was rejected" in snapshot
    assert "step-10 (step 10): after loading, weights differ" in checkpoint
    assert all("module.0.weight" in reason for reason in (snapshot, checkpoint))
    assert not (harness.project / "events").exists(), "no step is trained"


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), [("f7408943", "keep")])
def test_a_repeated_step_is_compared_with_its_stored_first_pass(stored):
    harness, run = stored
    edit_script(harness, ".square().mean()", ".square().sum()")
    resume_without_step_15(harness, run)
    run.wait_for_end("failed")
    assert (new_check(run).repeated_step, new_check(run).differs) == (11, ("loss",))


@pytest.mark.parametrize("release", ["f7408943"])
@pytest.mark.parametrize("name", cases(["id", "nodes"], default=["id"]))
def test_the_same_command_continues_a_stored_run_with_an_id_and_then_trains_nothing(stored, release, name):
    harness, run = stored
    commands = stored_commands(harness.project)

    def repeat():
        if len(commands) == 1:
            harness.ciuic(*commands[0][1:])
        else:
            boxes = [harness.container(*words, host=f"new{node}") for node, words in enumerate(commands)]
            assert [box.exit_code() for box in boxes] == [0] * len(boxes)

    repeat()
    assert_continued(harness, run, lambda: logged_losses(harness.project), 15)
    assert_checked(run, release, name, 15)
    (harness.project / "events").unlink()
    repeat()
    assert not (harness.project / "events").exists()
    assert [path.name for path in harness.root.path.glob("[!.]*")] == [run.id]
    assert len(run.history().attempts) == 2
