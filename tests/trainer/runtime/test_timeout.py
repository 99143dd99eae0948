"""`deepspeed.timeout_s` holds for the process groups that DeepSpeed creates."""

import json

import pytest

pytestmark = pytest.mark.train

# Writes the timeouts of all groups but those of the agreements, and of an NCCL group yet to be created.
REPORT = """
import json, os, pathlib, torch, ciuic.trainer.preload
from torch.distributed import distributed_c10d as c10d
from ciuic.trainer.runtime.distributed import Ranks
leave = Ranks.leave
def report(self):
    ours = [group for channel in (self, self.beside) for _, group in channel._groups]
    found = [
        group._get_backend(torch.device("cpu")).options._timeout
        for group in c10d._world.pg_map
        if group not in ours
    ]
    found.append(c10d._get_default_timeout(c10d.Backend.NCCL))
    path = pathlib.Path(os.environ["CIUIC_RUN_DIR"], f"timeouts-{self.rank}")
    path.write_text(json.dumps([each.total_seconds() for each in found]))
    leave(self)
Ranks.leave = report
"""


@pytest.mark.parametrize(
    ("settings", "groups"),
    [({"expert_parallel": 2}, 4), pytest.param({"zero_stage": 3}, 2, marks=pytest.mark.slow)],
)
def test_every_group_gets_the_timeout(bench, settings, groups):
    run = bench(
        run={"steps": 1},
        schedule={"warmup": 0},
        data={"evaluate_interval_steps": 0},
        deepspeed={"timeout_s": 777, **settings},
    )
    run.train(CIUIC_TEST_BEFORE=REPORT)
    for rank in (0, 1):
        found = json.loads((run.run.path / f"timeouts-{rank}").read_text())
        assert len(found) > groups
        assert set(found) == {777}
