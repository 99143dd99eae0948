"""The Trainer callback's agreement to stop, on real ranks."""

import re

import pytest

pytestmark = pytest.mark.train

PROGRAM = """
import itertools, os, torch.distributed as dist
from ciuic_progress import _StopVote

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", f"file://{os.environ['CIUIC_RUN_DIR']}/store", rank=rank, world_size=size)
for asks in range(size):
    vote = _StopVote(f"training {asks}")
    for step in itertools.count(1):
        dist.barrier()
        if vote.heard(rank == asks and step >= 5) and vote.reached(step):
            break
    os.write(1, f"rank {asks} asked, stopped at {step}.\\n".encode())
dist.barrier()
os._exit(0)
"""


@pytest.mark.parametrize("size", [2, 5])
def test_a_request_to_any_one_rank_stops_all_at_one_step(bench, size):
    run = bench(world_size=size, batch={"global_batch_size": 2 * size})
    text = run.train(CIUIC_TEST_BEFORE=PROGRAM).text()
    for rank in range(size):
        steps = re.findall(rf"rank {rank} asked, stopped at (\d+)\.", text)
        assert (len(steps), len(set(steps))) == (size, 1), text
        assert int(steps[0]) >= 5
