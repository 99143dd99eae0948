"""Chinese throughout: what explain says to a Chinese reader has no English sentence of ours in it."""

import re

import pytest

from ciuic.formats.protocol.requests import RequestKind
from ciuic.messages import localize
from ciuic.states import JobState
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.view.timeline import story
from tests.commands import run_ciuic
from tests.supervisor.core.world import World, small_config, training
from tests.supervisor.view.stored import STORED


def _scenes():
    """Runs in the tiny world, each with a fault or a wish; what they say in the journal, now, and of what comes."""
    ends = (JobState.ENDED_LIMIT, JobState.ENDED_PREEMPTED, JobState.ENDED_FAILED, JobState.ENDED_NODE, JobState.ENDED_CANCELLED)  # fmt: skip
    yield from ((f"ends {state}", lambda world, state=state: world.end_job(state), {}) for state in ends)
    kinds = (RequestKind.PAUSE, RequestKind.CANCEL, RequestKind.RESUME)
    yield from ((f"asked to {kind}", lambda world, kind=kind: world.ask(kind), {}) for kind in kinds)
    yield "killed", lambda world: world.kill_rank(1), {}
    yield "hung", lambda world: world.hang_rank(1), {}
    yield "raises", lambda world: world.raise_in_rank(1), {}
    yield "node lost", lambda world: world.lose_node(1), {}
    yield (
        "budget spent",
        lambda world: world.kill_rank(1),
        {"supervisor": {"in_place_limit": 0, "max_failures": 1}},
    )


@pytest.mark.parametrize(("name", "hurt", "sections"), list(_scenes()), ids=lambda item: item if isinstance(item, str) else "")  # fmt: skip
def test_what_explain_says_in_chinese_has_no_english_sentence_in_it(name, hurt, sections) -> None:
    world = World(config=small_config(**sections))
    world.until(training)
    hurt(world)
    said: set[str] = set()
    for _ in range(120):
        world.move()
        observation, verdict = world.poll()
        if not verdict.failed:
            said.add(localize(verdict.reason, "zh"))
        actions = decide(world.history, observation, verdict, world.config, world.wall)
        said |= {localize(action.reason, "zh") for action in actions if hasattr(action, "reason")}
        world.live_tick()
        if world.history.state.final:
            break
    lines = [*said, *story(world.journal, "zh")]
    english = [line for line in lines if re.search(r"[a-z]{2,} [a-z]{2,} [a-z]{2,}", line)]
    own_words = "RuntimeError: bug at step"  # of the program: they stay as they are
    assert [line for line in english if own_words not in line] == []


@pytest.mark.parametrize(
    "command",
    [
        "supervise --root missing",
        "supervise --root . --once",
        "replay missing",
        f"replay {STORED / '0.1.0'}",
        "simulate --preset nope",
        "simulate --mtbf 0",
        "simulate --downtime nope",
    ],
)
def test_commands_speak_chinese(command, tmp_path) -> None:
    done = run_ciuic(*command.split(), "--lang", "zh", cwd=tmp_path)
    lines = (done.stdout + done.stderr).splitlines()
    assert lines
    assert [line for line in lines if not re.search(r"[\u4e00-\u9fff]", line)] == []
