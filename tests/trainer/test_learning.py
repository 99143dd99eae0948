"""The recipe of the demo learns, and at the pace that is kept in tests/data/learning-curve.json."""

import json
import statistics
from pathlib import Path

import pytest

from ciuic import config as configuration
from tests.corpus import prepared

pytestmark = pytest.mark.train

ROOT = Path(__file__).resolve().parents[2]
GOLDEN = ROOT / "tests" / "data" / "learning-curve.json"
STEPS, EVERY = 60, 10
BAND = 0.02


@pytest.mark.slow
def test_the_demo_learns_as_it_always_did(bench, tmp_path):
    recipe = configuration.load(ROOT / "configs" / "tiny-local.toml")
    taken = recipe.model_dump(mode="json")
    # The demo's own corpus is the standard library, which differs between installations of Python.
    taken["data"]["path"] = str(prepared(tmp_path, vocab_size=1024))
    run = bench(
        shape=taken["model"],
        **{key: taken[key] for key in ("data", "batch", "optimizer", "deepspeed", "precision")},
        schedule={"kind": "cosine", "warmup": 10},
        run={"steps": STEPS, "seed": recipe.run.seed},
        checkpoint={"interval_steps": STEPS},
    )
    run.train()
    losses = run.losses()
    curve = [statistics.fmean(losses[at : at + EVERY]) for at in range(0, STEPS, EVERY)]
    golden = json.loads(GOLDEN.read_text())["losses"]
    assert curve == pytest.approx(golden, rel=BAND), [round(value, 3) for value in curve]
    assert run.merged()[STEPS]["val_loss"] < golden[0] - 1.5
