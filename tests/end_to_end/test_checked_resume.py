"""A resume gives the result of a run without ciuic, or names the difference. One run goes through many shapes."""

import json
import os
import shlex
import signal
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from ciuic.formats.journal.events import AlertQueued
from ciuic.messages import code_of
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, of_kind
from tests.harness.harness import TORCHRUN
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(1500)]
slow = pytest.mark.slow
MEMORY, DISK = "checkpoint.memory_interval_steps=1", "checkpoint.memory=false"
STEP = 9
EXACT = {
    "trainer": "plain average average_in_checkpoint average_by_parameter best_weights reference anchor rollouts "
    "generators critic variables own_format annealing epoch_ends freezing unfrozen_beside_adapter "
    "exported_checkpoints noise augmentation late_module late_average late_hook large_list repeated_stream "
    "workers persistent_workers persistent_workers_after_an_epoch seeded_collator seeded_collator_in_workers",
    "lightning": "plain own_generator saves_within_epochs backbone annealing outputs average "
    "stochastic_averaging tuned plateau saves_on_last_batch saves_after_validation manual reloaded_data "
    "late_teacher workers persistent_workers persistent_workers_within_epochs",
    "loop": "plain outside_state_dict accumulation forgotten_schedule ahead_in_each_epoch "
    "ahead_across_epochs late_layer set_up_after_keep local_state phases carried_values accelerated workers "
    "persistent_workers rare_clearing second_optimizer phase_with_break retried_phase iterator_without_state "
    "iterator_class pass_in_each_step phase_for_each_epoch loader_of_an_earlier_training "
    "saves_after_each_phase",
}
NAMED = {
    "trainer": {
        "timers": "unchecked Timing.elapsed",
        "late_handle": "lost Logging.lines",
        "iterator": "lost Scaled.factors",
        "broken_optimizer": "lost optimizer",
        "broken_schedule": "lost schedule",
        "broken_random_numbers": "differs loss",
        "broken_position": "differs batch",
    },
    "lightning": {"pruning": "lost model.*", "broken_optimizer": "lost optimizer"},
    "loop": {
        "forgotten_loader": "differs loss",
        "ahead_in_a_thread": "lost data position",
        "relative_total": "lost total of steps",
        "restarted_iterator": "lost steps.batches",
        "open_file": "lost steps.file",
        "writes_after_each_phase": "lost bias.txt",
        "zipped_iterator": "lost steps.zip",
        "broken_optimizer": "lost optimizer",
    },
}


def start(harness, program, shapes, *settings, launcher=(), step=STEP):
    """With a closed gate for each shape."""
    harness.add(f"stateful/with_{program}.py")
    harness.add("stateful/shapes.py", "shapes.py")
    command = (sys.executable, *launcher, "train.py", *shapes)
    for shape in shapes:
        harness.gate(step, shape)
    run = harness.run(*command, settings=("supervisor.max_failures=100", *settings))
    harness.supervise()
    return run, command


def interrupt(harness, run, how, ranks=1):
    for gate in harness.gates:
        run.wait_at(gate, ranks)
        if how in {"memory", "flush"}:
            run.wait_for_snapshot(STEP)
        if how == "request":
            os.kill(gate.pid(), signal.SIGUSR1)
        elif how != "undisturbed":
            gate.kill()
        gate.open()
        if how == "flush":
            run.wait_for_end("failed")
            harness.ciuic("resume", run.id)


def checks(run):
    """By shape: the step of its resume, and the findings."""
    entries = EntryReader(str(run.directory.saves)).read()
    shapes = {
        item.training: Path(item.folder.removesuffix("/checkpoints")).name
        for item in of_kind(entries, Kind.STARTED)
    }
    steps, findings = {}, defaultdict(set)
    for item in of_kind(entries, Kind.CHECKED):
        steps[shapes[item.training]] = item.source["step"]
        for kind in ("changed", "lost", "unchecked", "differs"):
            for name in item.source[kind]:
                findings[shapes[item.training]].add(f"{kind} {name}")
    return steps, dict(findings)


def results(folder):
    return json.loads((folder / "result.json").read_text())


def assert_exact(harness, run, command, findings=None):
    run.wait_for_end()
    assert " is off in process " not in run.log()
    ours, control = results(harness.project), results(harness.control(*command))
    assert ([shape for shape in control if ours[shape] != control[shape]], checks(run)[1]) == (
        [],
        findings or {},
    )


@slow
def test_a_frozen_model_in_a_variable_is_not_stored(harness):
    run, _ = start(harness, "loop", ["local_state"], DISK)
    run.wait_at(harness.gates[0])
    sizes = [path.stat().st_size for path in run.directory.path.glob("protected/records/**/*")]
    assert 5000 < max(sizes) < 600 * 600


def test_the_recovery_alert_says_verified_and_what_was_restored(harness):
    run, command = start(harness, "loop", ["outside_state_dict"], MEMORY)
    interrupt(harness, run, "memory")
    assert_exact(harness, run, command)
    (text,) = (item.text["en"] for item in run.events(AlertQueued) if item.key.startswith("recovered"))
    assert "from memory; verified" in text
    assert "restored by ciuic: model.4.total, model.4.calls" in text


@slow
@pytest.mark.parametrize("program", EXACT)
def test_without_a_fault_no_result_differs(harness, program):
    shapes = [
        *EXACT[program].split(),
        *NAMED[program].keys() - {"ahead_in_a_thread"},
    ]  # it draws at random times
    run, command = start(harness, program, shapes, MEMORY)
    interrupt(harness, run, "undisturbed")
    assert_exact(harness, run, command)
    assert not checks(run)[0]


@slow
@pytest.mark.parametrize(("how", "steps"), [("memory", {9}), ("disk", {7, 8}), ("request", {10, 11})])
@pytest.mark.parametrize("program", EXACT)
def test_reachable_state_is_restored(harness, program, how, steps):
    shapes = EXACT[program].split()
    run, command = start(harness, program, shapes, MEMORY if how == "memory" else DISK)
    interrupt(harness, run, how)
    unseen = how == "request" and "repeated_stream" in shapes  # no batch is repeated
    assert_exact(harness, run, command, {"repeated_stream": {"unchecked data position"}} if unseen else {})
    saved = (
        {"phase_for_each_epoch": {STEP}, "saves_after_each_phase": {STEP}} if how == "disk" else {}
    )  # a phase ends
    assert [shape for shape, step in checks(run)[0].items() if step in saved.get(shape, steps)] == shapes


@slow
@pytest.mark.parametrize(
    ("program", "shape", "findings"),
    [("loop", "positioned_iterator", {"unchecked steps.batches"}), ("trainer", "stream_in_workers", None)],
)
def test_an_iterator_that_continues_is_no_loss(harness, program, shape, findings):
    run, command = start(harness, program, [shape], MEMORY)
    interrupt(harness, run, "memory")
    assert_exact(harness, run, command, findings and {shape: findings})


@slow
@pytest.mark.parametrize(
    ("shape", "name"),
    [
        ("cycled_loader", "train.batches"),
        ("skipped_phases", "total of steps"),
        ("writes_after_each_phase", "bias.txt"),
    ],
)
def test_a_loop_that_cannot_continue_stops_before_its_first_step(harness, shape, name):
    run, _ = start(harness, "loop", [shape], MEMORY)
    interrupt(harness, run, "memory")
    run.wait_for_end("failed")
    assert code_of(run.history().reason) == "resume_check.stopped"
    assert "another training" in run.events(AlertQueued)[-1].title["en"]
    assert f"lost {name}" in checks(run)[1][shape]


@slow
@pytest.mark.parametrize(
    ("program", "shape"),
    [
        ("trainer", "average_in_checkpoint"),
        ("trainer", "average_beside_checkpoint"),
        ("trainer", "own_format"),
        ("lightning", "outputs"),
    ],
)
def test_a_flushed_snapshot_is_as_exact(harness, program, shape):
    run, command = start(harness, program, [shape], MEMORY, "supervisor.max_failures=1")
    interrupt(harness, run, "flush")
    assert_exact(harness, run, command)
    assert checks(run)[0] == {shape: STEP}


@slow
@pytest.mark.parametrize(("how", "step"), [("memory", 9), ("disk", 8)])
def test_each_rank_gets_its_own_state(harness, how, step):
    setting = MEMORY if how == "memory" else DISK
    run, command = start(harness, "trainer", ["rollouts", "critic"], setting, launcher=TORCHRUN)
    interrupt(harness, run, how, ranks=2)
    assert_exact(harness, run, command)
    assert checks(run)[0] == {"rollouts": step, "critic": step}


@slow
@pytest.mark.parametrize("program", NAMED)
def test_every_other_difference_is_named(harness, program):
    run, _ = start(harness, program, NAMED[program], DISK, 'checkpoint.accept_loss=["*"]')
    interrupt(harness, run, "disk")
    run.wait_for_end()
    found = checks(run)[1]
    assert not {
        shape: found.get(shape) for shape, it in NAMED[program].items() if it not in found.get(shape, ())
    }


@slow
@pytest.mark.parametrize(
    ("program", "shape", "step"),
    [("trainer", "module_after_the_save", 8), ("lightning", "growing_loader", 7)],
)
def test_an_exact_checkpoint_is_preferred_to_a_snapshot_that_loses_state(harness, program, shape, step):
    run, command = start(harness, program, [shape], MEMORY)
    interrupt(harness, run, "memory")
    assert_exact(harness, run, command)
    assert checks(run)[0] == {shape: step}


@pytest.mark.parametrize(
    ("program", "shape", "how", "name"),
    [
        ("loop", "broken_optimizer", "disk", "optimizer, learning rate"),
        pytest.param("loop", "ahead_in_a_thread", "memory", "data position", marks=slow),
        pytest.param("loop", "forgotten_loader", "disk", "train.batches", marks=slow),
        pytest.param("loop", "restarted_iterator", "memory", "steps.batches", marks=slow),
        pytest.param("trainer", "broken_position", "disk", "batch", marks=slow),
        pytest.param("trainer", "late_handle", "memory", "Logging.lines", marks=slow),
    ],
)
def test_a_loss_stops_the_run_until_the_printed_command_accepts_it(harness, program, shape, how, name):
    run, _ = start(harness, program, [shape], MEMORY if how == "memory" else DISK)
    interrupt(harness, run, how)
    for attempt in (1, 2):
        wait_for(lambda n=attempt: (it := run.history().attempt(n)) and it.ended, 300, "the stop")
        assert code_of(run.history().reason) == "resume_check.stopped"
        assert not [*(harness.project / shape).glob("*-12")]
        assert attempt == 2 or harness.ciuic("resume", run.id)
    assert not of_kind(EntryReader(str(run.directory.saves)).read(), Kind.REJECTED)
    option = f"--set 'checkpoint.accept_loss={json.dumps(name.split(', '))}'"
    assert option in harness.ciuic("status", run.id).stdout
    assert sum(option in item.text["en"] for item in run.events(AlertQueued)) == 2
    harness.ciuic("resume", run.id, *shlex.split(option))
    run.wait_for_end()
    assert name in run.status()["resume_problem"]
    assert checks(run)[0] == {shape: STEP if how == "memory" else 8}


@slow
@pytest.mark.parametrize(
    ("program", "shapes"),
    [*((name, "broken_weights") for name in EXACT), ("trainer", "plain other_checkpoint")],
)
def test_other_weights_are_never_trained_on(harness, program, shapes):
    run, _ = start(harness, program, shapes.split(), MEMORY)
    interrupt(harness, run, "memory")
    run.wait_for_end("failed")
    assert code_of(run.history().reason) == "resume.not_loaded"
    saved = [path.name for path in (harness.project / shapes.split()[-1]).rglob("*")]
    assert any("8" in name for name in saved)
    assert not any("12" in name for name in saved)


@slow
@pytest.mark.parametrize(
    ("program", "expected", "names"),
    [("trainer", [193.0, 0.01], ["Decaying.weight", "learning rate"]), ("loop", 0.00125, ["learning rate"])],
)
def test_a_change_between_two_starts_is_kept_and_named(harness, program, expected, names):
    run, _ = start(harness, program, ["new_settings"], MEMORY, "supervisor.max_failures=1")
    run.wait_at(harness.gates[0])
    (harness.project / "edited-new_settings").touch()
    interrupt(harness, run, "flush")
    run.wait_for_end()
    assert results(harness.project)["new_settings"] == expected
    assert checks(run)[1] == {"new_settings": {f"changed {name}" for name in names}}


@slow
def test_a_snapshot_with_other_weights_is_kept_if_there_is_no_checkpoint(harness):
    run, _ = start(harness, "trainer", ["broken_without_saves"], MEMORY)
    interrupt(harness, run, "memory")
    run.wait_for_end("failed")
    assert code_of(run.history().reason) == "resume.not_loaded"
    wait_for((harness.project / "broken_without_saves/checkpoint-9").exists, what="the flush")


@slow
@pytest.mark.parametrize(("program", "shape"), [("trainer", "epoch_ends"), ("lightning", "plateau")])
def test_a_save_on_request_does_not_skip_the_end_of_an_epoch(harness, program, shape):
    run, command = start(harness, program, [shape], DISK, step=7)
    interrupt(harness, run, "request")
    assert_exact(harness, run, command)
    assert checks(run)[0] == {shape: 9}


@slow
def test_no_rank_restores_its_counters_unless_all_can(harness):
    run, _ = start(harness, "trainer", ["variables"], DISK, launcher=TORCHRUN)
    run.wait_at(harness.gates[0], 2)
    for path in run.directory.path.glob("protected/records/*/*/ciuic-rank-1"):
        path.unlink()
    interrupt(harness, run, "disk", ranks=2)
    run.wait_for_end("failed")
    assert "lost main.CALLS" in checks(run)[1]["variables"]
