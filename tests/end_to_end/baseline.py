"""The losses that a run would have had without any fault."""

import shutil
from pathlib import Path

from contract.config import read_resolved
from contract.layout import RunDir
from tests.trainer.conftest import Bench, Warm


def undisturbed_losses(run: RunDir, warm: Warm, folder: Path) -> dict[int, float]:
    """Train the run's own run.toml again in one go, without agents or a supervisor."""
    again = RunDir(path=folder / "undisturbed")
    again.path.mkdir()
    shutil.copy(run.config, again.config)
    bench = Bench(warm=warm, run=again, world_size=read_resolved(run.config).job.world_size)
    bench.train()
    shutil.rmtree(again.checkpoints)
    return dict(enumerate(bench.losses(), start=1))
