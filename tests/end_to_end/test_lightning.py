"""`ciuic run` around a Lightning script that never resumes by itself."""

import sys

import pytest

from ciuic.formats.journal import events as ev
from tests.ciuic_hook.resume.test_snapshots import listing, same_tensors
from tests.matrix import cases
from tests.stored.stored_runs import logged_losses

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]


@pytest.mark.parametrize(("word", "ranks"), cases([("one", 1), ("ddp", 2)], default=[("one", 1)]))
def test_after_a_kill_within_an_epoch_it_ends_as_it_does_without_ciuic(harness, word, ranks):
    """Lightning has saved step 8, at the end of the first epoch."""
    import torch

    harness.add("snapshot_lightning.py")
    command, gate = (sys.executable, "train.py", word), harness.gate(13)
    run = harness.run(*command, settings=["checkpoint.memory_interval_steps=1"])
    harness.supervise()
    run.wait_at(gate, ranks)
    run.wait_for_snapshot(13)
    assert run.history().saved_step == 8
    gate.kill(ranks - 1)
    run.wait_for_end()

    assert [(item.step, item.tier) for item in run.events(ev.GenerationResumed)] == [(0, ""), (13, "memory")]
    ours, control = harness.project, harness.control(*command)
    assert logged_losses(ours) == logged_losses(control)
    assert listing(ours / "out") == listing(control / "out") == ["epoch=2-step=24.ckpt"]
    saved = [torch.load(folder / "out/epoch=2-step=24.ckpt") for folder in (ours, control)]
    for part in ("state_dict", "optimizer_states", "lr_schedulers"):
        assert same_tensors(*(item[part] for item in saved)), part
