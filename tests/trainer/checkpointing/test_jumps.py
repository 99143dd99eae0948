"""Retention leaves the last checkpoint before a jump of the loss."""

from pathlib import Path

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.supervisor.adapters.readers.saves import SavesReader

pytestmark = [pytest.mark.train, pytest.mark.slow]

JUMPS = """
import dataclasses, ciuic.trainer.preload, ciuic.trainer.loop
take = ciuic.trainer.loop.take_step
def jumping(*args, step, **kwargs):
    return dataclasses.replace(take(*args, step=step, **kwargs), loss=2.0 if step < 27 else 5.0)
ciuic.trainer.loop.take_step = jumping
"""


def test_the_last_checkpoint_before_a_jump_stays(bench):
    run = bench(run={"steps": 70}, checkpoint={"interval_steps": 10, "keep_last": 2, "background": False})
    run.train(CIUIC_TEST_BEFORE=JUMPS)
    (jump,) = SavesReader(run.run).loss_jumps()
    assert (jump.since, jump.usual, jump.high, jump.step) == (28, 2.0, 5.0, 20)
    assert manifest.examine(Path(jump.kept), deep=True).valid
    assert [manifest.examine(it, deep=False).step for it in manifest.directories(run.run)] == [70, 60, 20]
