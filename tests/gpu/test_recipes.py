"""Every GPU recipe trains, evaluates, saves and resumes. `make test-gpu` runs this on the real device."""

import math
import re

import pytest

from ciuic.config import dump, load
from tests.gpu.device import DEVICE
from tests.gpu.recipes import DEEPSPEED_FILES, RECIPES, SAVED, STEPS, scaled_down
from tests.matrix import cases

pytestmark = pytest.mark.train

IN_STEP = ("forward", "backward", "optimizer")
OWN_SYNCS = 4  # in a step: the losses, the gradient norm, the weights' check, the experts' load


def same_losses(expected):
    """Real kernels add in a varying order."""
    return expected if DEVICE.simulated else pytest.approx(expected, rel=5e-3)


@pytest.mark.parametrize("name", cases([*RECIPES, *DEEPSPEED_FILES], default=["h100-1node"]))
def test_trains_evaluates_saves_and_resumes(gpu_bench, corpus, tmp_path, name):
    recipe, settings = scaled_down(name, tmp_path, corpus)
    config = load(
        recipe, [*settings, f"numerics.cross_check_interval_steps={SAVED + 1}"]
    )  # not after the resume
    if config.precision.dtype == "fp8" and not DEVICE.has_fp8:
        pytest.skip("FP8 needs compute capability 8.9")
    run = gpu_bench(world_size=DEVICE.ranks)
    run.run.config.write_text(dump(config))
    trained = run.train()
    first = run.steps(1)
    validation = [line["val_loss"] for line in first if "val_loss" in line]
    assert [line["step"] for line in first] == list(range(1, STEPS + 1))
    assert all(math.isfinite(line["loss"]) for line in first)
    assert DEVICE.ranks == 1 or re.search("cross-check (passed|compares only)", trained.text()), (
        trained.text()
    )
    assert validation[-1] < validation[0]
    assert ("attention varlen (flash)" in trained.text()) == (
        name.startswith("finetune") and DEVICE.has_flash
    )

    run.train(CIUIC_MAX_STEP=str(SAVED))
    assert [line["loss"] for line in run.steps(2)] == same_losses([line["loss"] for line in first[SAVED:]])
    if DEVICE.simulated:
        check_trace(run.trace(), warned="one after the other" in trained.text())


def check_trace(trace, *, warned):
    """`warned`: the log says that this format has no grouped product, so that each expert layer waits."""
    assert not trace.count("hazard")
    ordinary = {"generation": 1, "step": 1}  # the second step; no save follows it
    for rank in range(DEVICE.ranks):
        syncs = [event for event in trace.select("sync", rank=rank, **ordinary) if event["phase"] in IN_STEP]
        own = [event for event in syncs if event["site"].startswith("trainer/")]
        assert 0 < len(own) <= OWN_SYNCS, own
        assert not [event for event in own if event["phase"] == "forward"]
        in_model = {
            event["name"] for event in syncs if event["site"].startswith(("transformers/", "torchao/"))
        }
        assert in_model == ({"_grouped_mm"} if warned else set())
    orders = [[event["name"] for event in trace.select("nccl", rank=rank)] for rank in range(DEVICE.ranks)]
    assert orders[0] == orders[-1], "NCCL hangs unless all ranks issue the same collectives in the same order"
    assert orders[0] or DEVICE.ranks == 1
    agreements = [event for event in trace.select("gloo", rank=0, **ordinary) if event["phase"] in IN_STEP]
    assert len(agreements) <= 2, agreements
