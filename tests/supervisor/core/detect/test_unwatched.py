"""Progress that nobody sees is reported, and is never a verdict on the program."""

import pytest

from ciuic.states import AgentPhase, Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.policy.decide import decide
from tests.codes import has
from tests.supervisor.core.make import NOW, bare, history, node, seen, worker
from tests.supervisor.core.world import small_config

pytestmark = pytest.mark.quick
SCRIPT = small_config(job={"command": ["bash", "job.sh"], "launch": "node"})
TRAINING = node(0, worker(0, spent={"forward": 0.5}), launched=True, world_size=2)


def with_rank(**changes):
    rank = worker(1, step=0, phase=Phase.UNKNOWN, idle_s=5000.0, **changes)
    return node(1, rank, launched=True, world_size=2)


@pytest.mark.parametrize(
    ("other", "code"),
    [
        (with_rank(), "detect.unwatched_ranks"),
        (with_rank(source=Source.PROCESS), "detect.unwatched_ranks"),
        (bare(1, phase=AgentPhase.READY, launched=True), "detect.unwatched_nodes"),
    ],
)
def test_a_member_without_records_is_reported_while_the_others_train(other, code):
    observation = seen(TRAINING, other, watched_s=5000.0, running_s=5000.0)
    verdict = judge(observation, history(), SCRIPT, NOW)
    assert verdict.kind is VerdictKind.HEALTHY
    assert has(verdict.reason, code)
    actions = decide(history(), observation, verdict, SCRIPT, NOW)
    assert "unwatched:1:1" in [item.alert.key for item in actions if isinstance(item, do.Tell)]


def test_a_rank_that_never_began_while_nobody_trains_is_still_a_hang():
    waiting = node(0, worker(0, step=0, phase=Phase.START, idle_s=5000.0), launched=True, world_size=2)
    observation = seen(waiting, with_rank(), watched_s=5000.0, running_s=5000.0)
    assert judge(observation, history(), SCRIPT, NOW).kind is VerdictKind.HUNG
