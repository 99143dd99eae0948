"""The choice of the resume point, by enumeration."""

import itertools

import pytest

from ciuic_hook.shared.training.choice import Candidate, Rules, Tier, choose, resolve

pytestmark = pytest.mark.quick
CHEAPEST_FIRST = ["memory", "peer", "disk", "protected", "copy"]
STATES = [
    Candidate(f"{step}-{tier}-{generation}", tier, step, (1, generation), finite=finite)
    for step, generation, finite in [
        (10, 1, True),
        (20, 1, True),
        (20, 2, True),
        (30, 2, False),
        (40, 3, True),
    ]
    for tier in Tier
]
RULES = [
    Rules((1, 3), low, high, resumes, finite_only, newest_only)
    for low, high in [(0, -1), (11, -1), (0, 19), (20, 20)]
    for resumes in [{}, {(1, 2): 10}, {(1, 2): 20, (1, 3): 0}]
    for finite_only, newest_only in itertools.product([True, False], repeat=2)
]


def counts(item, rules):
    rolled_back = item.writer == (1, 1) and item.step > rules.resumes.get((1, 2), 99)
    in_bounds = rules.min_step <= item.step <= (99 if rules.max_step < 0 else rules.max_step)
    return in_bounds and item.writer != (1, 3) and not rolled_back and (item.finite or not rules.finite_only)


@pytest.mark.parametrize("rules", RULES)
def test_nothing_that_counts_is_newer_or_as_new_and_cheaper(rules):
    for listed, failures in itertools.product(itertools.combinations(STATES[::2], 3), range(3)):
        failed = listed[3 - failures :]
        valid = [item for item in listed if counts(item, rules)]
        newest = max((item.step for item in valid), default=0)
        left = [it for it in valid if it not in failed and (it.step == newest or not rules.newest_only)]
        found = choose(listed, rules, failed)
        assert found in (left or [None])
        for other in left:
            cheaper = CHEAPEST_FIRST.index(other.tier) < CHEAPEST_FIRST.index(found.tier)
            assert other.step < found.step or (other.step == found.step and not cheaper)


def test_only_what_is_chosen_is_loaded_and_a_slow_place_is_listed_on_demand():
    memory, disk, old = (
        Candidate("", *it, (1, 1)) for it in [(Tier.PEER, 25), (Tier.DISK, 20), (Tier.DISK, 10)]
    )
    copy, loaded, asked = Candidate("", Tier.COPY, 20, (1, 1)), [], []

    def more(best):
        asked.append(best)
        return [copy] if best == old else []

    def load(chosen):
        loaded.append(chosen)
        return "restored" if chosen == copy else None

    assert resolve([old, memory, disk], Rules(), load, more) == "restored"
    assert (loaded, asked) == ([memory, disk, copy], [memory, disk, old, copy])
    assert resolve([old, disk], Rules(newest_only=True), lambda chosen: chosen == old or None) is None


def test_a_tier_is_written_as_its_word():
    assert [f"{tier}" for tier in Tier] == [str(tier) for tier in Tier] == CHEAPEST_FIRST
