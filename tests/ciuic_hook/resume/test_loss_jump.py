"""A jump of the loss on the simulated GPU."""

import sys
from pathlib import Path

import pytest

from ciuic_hook.shared.saves.ledger import Kind
from tests.gpu import device

pytestmark = [pytest.mark.train, pytest.mark.slow]
PROGRAM = Path(__file__).parents[2] / "programs/jumping_loss.py"


def test_a_jump_in_the_step_of_a_save_is_found_without_waiting_for_the_device(make_starts, tmp_path):
    starts = make_starts()
    variables = {**device.ENVIRONMENT, device.TRACE: str(tmp_path), "CUDA_VISIBLE_DEVICES": "0"}
    code, output = starts.execute(sys.executable, PROGRAM, "cuda", "0:2,40:5", **variables)
    assert code == 0, output
    (jump,) = starts.entries(Kind.JUMPED)
    assert (jump.source["since"], jump.step, Path(jump.kept).is_dir()) == (40, 20, True)
    waits = {Path(item["site"]).name.partition(":")[0] for item in device.Trace(tmp_path).select("sync")}
    assert waits.isdisjoint({"loss.py", "readback.py"})
