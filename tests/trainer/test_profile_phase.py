"""Starting, stopping and exporting a profile, however slow, is no hang to the supervisor."""

import json

import pytest

from ciuic.formats.protocol.profile import read_profiles
from ciuic.states import Phase, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from tests.supervisor.core.make import NOW, history, node, seen, worker
from tests.supervisor.core.world import small_config

CONFIG = small_config()
USUAL = dict.fromkeys(("data", "forward", "backward", "optimizer", "save", "evaluate", "profile"), 1.0)
# At each slow call of torch's profiler, rank 0 lets rank 1 go as far as it can and notes where both are.
WATCH = """
import json, os, ciuic.trainer.preload, ciuic.trainer.runtime.distributed as distributed
from pathlib import Path
from torch.profiler import profile
from ciuic_progress import ProgressRecord
from tests.waiting import wait_for
run, rank = Path(os.environ["CIUIC_RUN_DIR"]), int(os.environ["RANK"])
pages, entered = [ProgressRecord(run / f"page-1-{each}") for each in (0, 1)], [0]
def counted(name):
    plain = getattr(distributed.Ranks, name)
    def call(self, *arguments):
        entered[0] += 1
        (run / f"entered-{rank}-{entered[0]}").touch()
        return plain(self, *arguments)
    setattr(distributed.Ranks, name, call)
counted("sums"), counted("leave")
def watched(name):
    plain = getattr(profile, name)
    def call(self, *arguments):
        wait_for((run / f"entered-1-{entered[0] + 1}").exists, what="rank 1 waits for rank 0")
        places = [(found.step, found.micro_step, int(found.phase)) for found in (page.read() for page in pages)]
        with (run / "places.jsonl").open("a") as file:
            print(json.dumps([name, places]), file=file)
        return plain(self, *arguments)
    setattr(profile, name, call)
for name in ("start", "stop", "export_chrome_trace"):
    watched(name)
"""


def verdict(places, idle_s):
    """The supervisor's decision after both ranks have stood at these places for so long."""
    workers = [
        worker(rank, step=step, micro_step=micro_step, phase=Phase(phase), idle_s=idle_s)
        for rank, (step, micro_step, phase) in enumerate(places)
    ]
    observation = seen(*(node(rank, its) for rank, its in enumerate(workers)), usual=USUAL, watched_s=1e5)
    return judge(observation, history(), CONFIG, NOW).kind


@pytest.mark.train
def test_a_slow_profile_is_no_hang_until_the_ceiling(bench):
    """The first profile ends within the run; the run's end cuts the second short."""
    run = bench(
        run={"steps": 7},
        profile={"at_steps": [1, 5], "steps": 2},
        batch={"global_batch_size": 4},
        data={"evaluate_interval_steps": 0},
        checkpoint={"interval_steps": 4},
    )
    run.train(CIUIC_TEST_BEFORE=WATCH)
    calls = [json.loads(line) for line in (run.run.path / "places.jsonl").read_text().splitlines()]
    assert [name for name, _ in calls] == 2 * ["start", "stop", "export_chrome_trace"]
    ceiling = CONFIG.monitor.save_s
    for name, places in calls:
        assert verdict(places, ceiling - 1) is not VerdictKind.HUNG, (name, places)
        assert verdict(places, ceiling + 1) is VerdictKind.HUNG, (name, places)
    for name, (_, waiting) in calls[:4]:
        # The other node's heartbeat may be older than that of rank 0, which has gone on by then.
        ahead = (waiting[0], 0, Phase.BACKWARD)
        assert verdict([ahead, waiting], ceiling - 1) is not VerdictKind.HUNG, (name, waiting)
    found = [read_profiles(place)[0] for place in sorted(run.run.attempt(1).profiles.iterdir())]
    assert [item.steps for item in found if item.timing] == [2, 1]


def test_a_rank_that_hangs_in_a_save_is_not_covered_by_another_that_profiles():
    assert verdict([(4, 0, Phase.PROFILE), (4, 3, Phase.SAVE)], 100.0) is VerdictKind.HUNG
