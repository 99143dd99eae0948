"""Which curves count as a jump of the loss."""

import math
import random

import pytest

from ciuic_hook.shared.measuring.loss_level import LossLevel


def news(curve, steps=400, *, scatter=0.0, seed=0, rate=lambda _: 0.0, level=None):
    """Each step at which a jump is recognized or over, with the step at which it began, or 0."""
    level, noise = level or LossLevel(), random.Random(seed)
    return [
        (step, level.since)
        for step in range(1, steps + 1)
        if level.add(step, curve(step) * noise.gauss(1, scatter), rate(step))
    ]


def falling(step):
    return 1 + 3 * math.exp(-step / 30)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("scatter", "factor"), [(0.0, 1.6), (0.1, 2), (0.2, 2), (0.2, 3)])
@pytest.mark.parametrize("curve", [falling, lambda _: 2.0])
def test_a_lasting_jump_is_recognized_once(curve, scatter, factor, seed):
    ((seen, since),) = news(
        lambda step: curve(step) * (factor if step >= 100 else 1), scatter=scatter, seed=seed
    )
    assert 85 <= since <= 102
    assert seen <= 145


HEALTHY = {
    "flat": lambda _: 2.0,
    "falling": falling,
    "spikes": lambda step: 20.0 if step % 50 < 3 else 2.0,
    "a spike that decays": lambda step: 2 + (8 * math.exp((100 - step) / 15) if step >= 100 else 0),
    "a rise in the first steps": lambda step: min(3.0, 0.3 * step),
    "a slow rise": lambda step: 1 + step / 300,
    "batches sorted by length": lambda step: 2 - step % 50 / 40,
    "near zero": lambda step: 0.001 if step < 100 else 0.03,
    "zero": lambda step: 0.0 if step < 100 else 0.5,
    "negative": lambda step: -3.0 if step < 100 else -1.0,
    "of either sign": lambda step: 0.1 + math.sin(step) / 4 + (step >= 100),
    "not finite": lambda step: math.inf if step >= 100 else 2.0,
}


@pytest.mark.parametrize("scatter", [0.0, 0.1, 0.2])
@pytest.mark.parametrize("name", HEALTHY)
def test_other_curves_have_none(name, scatter):
    assert news(HEALTHY[name], scatter=scatter) == []


def test_a_rise_during_the_warm_up_must_last_longer():
    def rate(step):
        return min(step, 1000) / 1000

    def until(end):
        return lambda step: 4.0 if 50 <= step < end else 2.0

    assert news(until(120))
    assert news(until(120), rate=rate) == []
    assert news(until(1000), rate=rate)


def test_rises_that_come_and_go_are_reported_at_most_once():
    assert news(lambda step: 4.0 if step // 50 % 2 else 2.0, 1000) == [(79, 50), (115, 0)]


def test_a_later_process_sees_the_loss_stay_or_come_back():
    level = LossLevel()
    assert news(lambda step: 4.0 if step >= 50 else 2.0, level=level) == [(79, 50)]
    assert level.facts() == {"since": 50, "usual": 2.0, "high": 4.0}
    assert news(lambda _: 4.0, level=LossLevel(**level.facts())) == []
    assert news(lambda _: 2.1, level=LossLevel(**level.facts())) == [(30, 0)]
