"""The verdict on a run's speed, from given times of its ranks."""

import pytest

from ciuic.formats.protocol.speed import Details
from ciuic.messages import localize
from ciuic.messages.language import LANGUAGES
from ciuic.supervisor.core.detect.straggler import _blame
from ciuic.supervisor.core.messages.speed import advice, evidence, unmeasured
from ciuic.supervisor.core.model.speed import RankSpeed, diagnose

pytestmark = pytest.mark.quick
USUAL = {"data": 0.01, "forward": 0.3, "backward": 0.6, "optimizer": 0.05, "wait": 0.03, "other": 0.01}


def speed_of(count, *, only=(), **everywhere):
    """`only`: (ranks, their changes). The ranks that have time left wait."""
    given = [USUAL | {"size": 100, "timed": 100, "loader": 1} | everywhere for _ in range(count)]
    for ranks, changes in only:
        for rank in ranks:
            given[rank] |= changes
    spent = [{name: value for name, value in it.items() if name not in Details._fields} for it in given]
    step_s = max(sum(it.values()) for it in spent)
    ranks = []
    for rank, (own, facts) in enumerate(zip(spent, given, strict=True)):
        own["wait"] += step_s - sum(own.values())
        details = Details(step_s=step_s, **{name: facts[name] for name in facts.keys() - own.keys()})
        ranks.append(RankSpeed(rank, f"n{rank // 2}", own, Details.of(details.packed())))
    return diagnose(ranks)


SLOWER = {"forward": 0.345, "backward": 0.69}
LAST = ((6, 7), {"stage": 2, "forward": 0.5})
CASES = {
    "healthy": (speed_of(8), "compute", "compute", []),
    "alone": (speed_of(1, wait=0.0), "compute", "compute", []),
    "15 % slower": (speed_of(8, only=[((5,), SLOWER)]), "compute", "compute", [5]),
    "one of two": (speed_of(2, only=[((0,), SLOWER)]), "compute", "compute", [0]),
    "half of the ranks": (speed_of(4, only=[((2, 3), SLOWER)]), "compute", "compute", [2, 3]),
    "5 % slower": (speed_of(8, only=[((5,), {"backward": 0.65})]), "compute", "compute", []),
    "slower by chance": (speed_of(8, only=[((5,), SLOWER)], work_sd=0.2, timed=9), "compute", "compute", []),
    "one loader": (speed_of(8, only=[((5,), {"data": 0.9})]), "data", "data", [5]),
    "two, at different points": (speed_of(2, only=[((0,), {"other": 0.2}), ((1,), {"data": 0.9})]), "data", "data", [1]),
    "all loaders": (speed_of(8, data=0.5), "data", "data", []),
    "loaders that stall in turn": (speed_of(8, data=0.1, data_sd=0.4, wait=0.5), "data", "data", []),
    "one rank's logging": (speed_of(4, only=[((0,), {"other": 0.4})]), "other", "compute", [0]),
    "all ranks' logging": (speed_of(4, other=0.4), "other", "compute", []),
    "longer samples": (speed_of(4, only=[((1,), SLOWER | {"size": 115})]), "lengths", "compute", [1]),
    "uneven lengths": (speed_of(8, wait=0.5, work_sd=0.33, size_sd=30), "lengths", "compute", []),
    "scatter": (speed_of(8, wait=0.5, work_sd=0.33), "scatter", "compute", []),
    "network": (speed_of(8, wait=0.5, work_sd=0.02), "communication", "communication", []),
    "saves on one rank": (speed_of(8, only=[((0,), {"save": 0.5})]), "save", "saves", []),
    "evaluation": (speed_of(8, evaluate=0.5, save=0.2), "evaluate", "evaluation", []),
    "far larger than a slow rank": (speed_of(4, wait=1.0, only=[((1,), SLOWER)]), "communication", "communication", []),
    "last stage": (speed_of(8, stage=1, only=[LAST]), "pipeline", "compute", [6, 7]),
    "a device in the last stage": (speed_of(8, stage=1, only=[LAST, ((7,), {"backward": 1.0})]), "compute", "compute", [7]),
    "pipeline bubbles": (speed_of(4, stage=1, wait=0.5), "pipeline", "compute", []),
    "an unseen wait for a loader": (speed_of(2, only=[((0,), {"forward": 0.8}), ((1,), {"data": 0.51})]), "data", "data", [1]),
    "an unseen wait for a save": (speed_of(2, only=[((0,), {"save": 0.5, "apart_s": 0.5}), ((1,), {"forward": 0.8})]), "save", "saves", []),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
def test_the_verdict_names_the_cause_and_the_ranks(name):
    speed, cause, limited_by, slow = CASES[name]
    limit = speed.limit
    assert (limit.cause, limit.limited_by, sorted(it.rank for it in limit.slow)) == (cause, limited_by, slow)
    for words in (evidence(speed, limit), advice(speed, limit)):
        assert len({localize(words, lang) for lang in LANGUAGES}) == len(LANGUAGES)
    assert ("device" in advice(speed, limit)) == (cause == "other" or (cause == "compute" and bool(slow)))


def test_the_words_have_the_rank_its_node_the_figures_and_the_next_step():
    speed = CASES["one loader"][0]
    assert evidence(speed, speed.limit).startswith(
        "Rank 5 on node n2 waits 0.9 s for data in each step of 1.89 s"
    )
    assert "no workers" in advice(speed, speed.limit)
    speed = speed_of(2, data=0.5, loader=5)
    assert "num_workers is 4" in advice(speed, speed.limit)


def test_what_was_not_measured_is_said():
    assert not unmeasured(speed_of(2), 2)
    assert "6 of the ranks" in unmeasured(speed_of(2), 8)
    assert "overlap" in unmeasured(speed_of(2, overlapped=1), 2)
    assert "counted as forward" in unmeasured(speed_of(2, data=0.0, loader=0), 2)


def test_throughput_and_mfu():
    speed = speed_of(4, samples=8, tokens=4096, token_s=1e-4)
    assert (speed.per_second("samples"), speed.per_second("tokens")) == pytest.approx((32, 16384))
    assert speed.mfu == pytest.approx(0.4096)
    assert speed_of(4, samples=8, tokens=4096).mfu is None
    assert speed_of(4, samples=8, stage=1).per_second("samples") is None


def test_a_slowdown_is_not_blamed_on_what_was_always_slow():
    words, found = _blame(speed_of(4, data=0.4, grown=2), 0.5)
    assert ("mostly in computing" in words, found) == (True, None)
    words, found = _blame(speed_of(4, wait=0.5, grown=3, only=[((1,), SLOWER)]), 0.5)
    assert ("mostly in communication" in words, found) == (True, None)
