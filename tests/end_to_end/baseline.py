"""The losses that a run would have had without any fault."""

import shutil
from pathlib import Path

import pytest

from ciuic.config import read_resolved
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.metrics import merged
from tests.trainer.conftest import Bench, Warm

# For runs that are compared with one on another number of ranks, from which they differ by rounding.
FEWER_NODES = (
    "model.router_bias_speed=0",
    "model.experts_per_token=4",  # all of them, or rounding can send a token to another expert
    "checkpoint.interval_steps=1000",
    "checkpoint.memory_interval_steps=1",
    "data.evaluate_interval_steps=10",
)


def undisturbed_losses(run: RunDir, warm: Warm, folder: Path) -> dict[int, float]:
    """Train the run's own run.toml again in one go, without agents or a supervisor."""
    again = RunDir(path=folder / "undisturbed")
    again.path.mkdir()
    shutil.copy(run.config, again.config)
    bench = Bench(warm=warm, run=again, world_size=read_resolved(run.config).job.world_size)
    bench.train()
    shutil.rmtree(again.checkpoints)
    return dict(enumerate(bench.losses(), start=1))


def assert_same_training(run: RunDir, warm: Warm, folder: Path) -> None:
    """Every step has the samples of an undisturbed run, and its losses up to rounding."""
    undisturbed_losses(run, warm, folder)
    ours, theirs = merged(run), merged(RunDir(path=folder / "undisturbed"))
    assert list(ours) == list(theirs)
    for step, row in theirs.items():
        assert ours[step]["positions"] == row["positions"], step
        for key in ("loss", "val_loss"):
            assert ours[step].get(key, 0) == pytest.approx(row.get(key, 0), rel=1e-4), (step, key)
