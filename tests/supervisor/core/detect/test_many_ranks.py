"""The rules visit one worker of each kind. That must not change any verdict."""

import random

import pytest

from ciuic.states import Phase, Source
from ciuic.supervisor.core.detect import hang
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import observation
from tests.supervisor.core.make import NOW, history, node, seen, worker
from tests.supervisor.core.world import small_config

CHANGES = {
    "step": (0, 9, 10),
    "phase": tuple(Phase),
    "source": tuple(Source),
    "idle_s": (0.1, 1.5, 4.0, 6.0, 25.0, 500.0, 5000.0),
    "os_state": ("", "S", "T", "t"),
    "exit_code": (None, 0, 1),
    "stand_in": (False, True),
    "spent": ({}, {"forward": 0.5}),
    "stopped_s": (None, 1.0, 50.0),
}
MONITORS = (
    {},
    {"hang_grace_s": 2.0},
    {"hang_grace_s": 0.0},
    {"step_s": 1.0},
    {"hang_floor_s": 1.0},
    {"load_s": 1.0},
)


def random_nodes(dice, launched):
    def changes(most):
        return {
            name: dice.choice(CHANGES[name]) for name in dice.sample(sorted(CHANGES), dice.randint(0, most))
        }

    common = changes(3)
    ranks = [worker(rank, **common | (changes(2) if dice.random() < 0.3 else {})) for rank in range(8)]
    return [node(number, *ranks[4 * number : 4 * number + 4], launched=launched) for number in (0, 1)]


@pytest.mark.quick
@pytest.mark.parametrize("job", [{}, {"command": ["true"]}, {"command": ["true"], "launch": "node"}])
def test_verdicts_are_those_of_visiting_every_worker(monkeypatch, job):
    dice, past, kinds = random.Random(1), history(), set()
    configs = [small_config(job={"ranks_per_node": 4, **job}, monitor=monitor) for monitor in MONITORS]
    for _ in range(1000):
        nodes, config = random_nodes(dice, "launch" in job), dice.choice(configs)
        verdict = judge(seen(*nodes), past, config, NOW)
        with monkeypatch.context() as patch:
            patch.setattr(observation, "distinct", list)
            patch.setattr(hang, "_all_moving", lambda _: False)
            assert verdict == judge(seen(*nodes), past, config, NOW)
        kinds.add(verdict.kind)
    assert len(kinds) >= 5
