"""A loss that jumps and stays there: one warning, and the last checkpoint before it outlasts rotation and the run."""

import sys
from pathlib import Path

import pytest
import torch

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.warnings import Warned
from ciuic.supervisor.core.messages.checks import lasting
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(600)]
JUMP = "0:2,38:5"  # two steps before a save, and recognized after two


def start(harness, *words, launcher=(), settings=()):
    harness.add("jumping_loss.py")
    run = harness.run(sys.executable, *launcher, "train.py", *words, settings=settings)
    harness.supervise()
    return run


def held(harness):
    return sorted(harness.project.parent.glob("**/kept/*-before-jump/*/*"))


def assert_kept(harness, run, step):
    (path,) = held(harness)
    texts = run.wait(
        lambda: [it.text["en"] for it in run.events(ev.AlertQueued) if it.key.startswith("warned:loss_jump")],
        "the alert",
    )
    assert len(texts) == 1
    for text in (*texts, lasting(run.history()), run.status()["warning"]):
        assert f"(step {step}) is kept at {path}" in text
    return path


@pytest.mark.parametrize(
    ("framework", "launcher"),
    [("trainer", ()), ("trainer", TORCHRUN), ("lightning", ()), ("loop", ()), ("scaled", ())],
)
def test_the_last_checkpoint_before_the_jump_is_kept(harness, framework, launcher):
    run = start(harness, framework, JUMP, launcher=launcher)
    run.wait_for_end()
    path = assert_kept(harness, run, 20)
    assert not (harness.project / "out0" / path.name).exists()
    if framework == "trainer":
        assert b'"global_step": 20' in Path(path, "trainer_state.json").read_bytes()
    elif framework == "lightning":
        assert torch.load(path)["state_dict"]["step"] == 20


def test_the_save_after_the_update_that_may_have_caused_it_is_passed_over(harness):
    run = start(harness, "loop", "0:2,41:5")
    run.wait_for_end()
    assert_kept(harness, run, 20)


@pytest.mark.parametrize(
    ("words", "settings"),
    [
        (("loop", "0:1", "0:5", "0:2,38:5,45:2", "0:2,105:5"), ()),
        (("scaled", "0:2"), ()),
        (("adversarial", JUMP), ()),
        (("loop", JUMP), ("monitor.on_loss_spike=ignore",)),
    ],
    ids=["several trainings and short rises", "a growing loss scale", "a GAN", "ignored"],
)
def test_what_is_no_jump_leaves_nothing(harness, words, settings):
    run = start(harness, *words, settings=settings)
    run.wait_for_end()
    assert (run.events(Warned), held(harness)) == ([], [])


def test_a_later_kill_loses_no_step_and_the_warning_ends_when_the_loss_is_back(harness):
    gate = harness.gate(65)
    run = start(harness, "loop", "0:2,25:5,70:2", settings=["checkpoint.memory_interval_steps=1"])
    run.wait_at(gate)
    run.wait_for_snapshot(65)
    run.wait(lambda: run.events(Warned), "the warning")
    later = harness.gate(75)
    gate.kill()
    run.wait_at(later)
    assert_kept(harness, run, 20)
    later.open()
    run.wait_for_end()
    resumed = run.events(ev.GenerationResumed)[-1]
    assert (resumed.step, resumed.tier) == (65, "memory")
    assert [bool(item.reason) for item in run.events(Warned)] == [True, False]
    assert (run.history().warnings, held(harness)) == ({}, [])
