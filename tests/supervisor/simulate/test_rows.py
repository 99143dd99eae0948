"""The validation table: inputs of worked and published examples, and the ratio that must come out (minutes)."""

import math
from collections.abc import Callable

import pytest

from ciuic.formats.checkpoints.interval import best_interval
from ciuic.supervisor.simulate import closed_forms as forms
from ciuic.supervisor.simulate.presets import presets
from ciuic.supervisor.simulate.results import simulate
from ciuic.supervisor.simulate.scenario import Scenario
from tests.matrix import cases
from tests.supervisor.simulate.rows import asked, run

# id: M, D, Δ, w, ℓ, then the ratios by L, B and A; None where the form does not apply.
WORKED = {
    "E1": (1440, 10, 60, 1, 0, 0.95628, 0.95628, 0.95626),
    "E2": (1730.76, 10, 30, 0.5, 0, 0.96940, 0.96936, 0.96935),
    "E3": (474, 20, 60, 2, 0, 0.86566, 0.86916, 0.86840),
    "E4": (166.867, 10, 15, 0.25, 0, 0.88045, 0.88623, 0.88471),
    "E5-async": (166.867, 10, 15, 0.01, 5, 0.86459, 0.87446, None),
    "E6-heavy": (30, 10, 10, 1, 0, 0.45455, 0.56444, 0.53925),
    "E7-lag": (60, 15, 10, 0, 25, 0.25, 0.48466, None),
}
EXPOSED = {name: row for name, row in WORKED.items() if row[7] is not None}
# Weibull shape: ratio at M 474, D 20, Δ 60, w 2.
SHAPES = {0.5: 0.87949, 0.62: 0.8747, 0.7: 0.87271, 0.78: 0.8713, 1.0: 0.8692, 1.5: 0.8680}
# w, M, then Young, first order, Daly, exact.
OPTIMA = [
    (2, 474, 43.54, 41.54, 42.220, 42.220),
    (5, 166.9, 40.85, 35.85, 37.588, 37.590),
    (5, 30, 17.32, 12.32, 14.148, 14.160),
    (40 / 60, 474, 25.14, 24.47, 24.697, 24.697),
]
# nodes, rate, u0, Δ, w: ratio by L, and by B where it was given.
WHAT_IFS = [
    (2000, 6.5, 5, 60, 0, 0.684, 0.721),
    (2000, 6.5, 5, 5, 0, 0.932, 0.935),
    (1000, 6.5, 6, 30, 0, 0.905, None),
    (12_500, 2.34, 2, 2, 0, 0.939, None),
    (12_500, 6.5, 5, 7, 0, 0.52, None),
    (12_500, 2.34, 5, 21, 0, 0.685, None),
]
HANG_LEVER = {15: (10.6, 0.9315), 40: (13.6, 0.9257), 70: (17.2, 0.9190), 480: (66.4, 0.8353)}
GRID_NODES = (4, 16, 64, 128, 256, 1024, 2048)
GRID = {
    1.3: (0.9835, 0.9832, 0.9819, 0.9802, 0.9768, 0.9565, 0.9303),
    2.34: (0.9834, 0.9828, 0.9805, 0.9774, 0.9713, 0.9355, 0.8901),
    3.79: (0.9833, 0.9824, 0.9786, 0.9736, 0.9638, 0.9071, 0.8373),
    6.5: (0.9831, 0.9815, 0.9751, 0.9666, 0.9499, 0.8565, 0.7478),
    25.8: (0.9815, 0.9751, 0.9502, 0.9180, 0.8574, 0.5755, 0.3443),
}
# nodes, rate, repair (days): spares for 99 %. The last is ByteRobust's table, 1.2e-3 a day.
SPARES = [
    (128, 6.5, 5.67, 10),
    (128, 6.5, 1, 4),
    (128, 3.79, 1, 3),
    (2048, 3.79, 1, 15),
    (2048, 3.79, 5.67, 60),
    (1024, 1.2, 1, 4),
]


def ettr_exposed(mtbf: float, restart: float, interval: float, stall: float = 0.0) -> float:
    """`forms.ettr` when failures may also strike a restart of fixed length R: Δ/(M·e^(R/M)·(e^((Δ+w)/M) - 1)).

    J. T. Daly, A higher order estimate of the optimum checkpoint interval, FGCS 22 (2006).
    """
    return interval / (mtbf * math.exp(restart / mtbf) * math.expm1((interval + stall) / mtbf))


def ettr_renewal(
    survival: Callable[[float], float],
    mtbf: float,
    dead: float,
    interval: float,
    stall: float = 0.0,
    lag: float = 0.0,
) -> float:
    """`forms.ettr` for any distribution of the running time, with survival function S: Δ·Σ S(k(Δ+w)+ℓ)/(E[T]+D)."""
    saved, count = 0.0, 1
    while True:
        term = survival(count * (interval + stall) + lag)
        saved += term
        if term < 1e-12:
            return interval * saved / (mtbf + dead)
        count += 1


def ettr_small(mtbf: float, dead: float, interval: float, stall: float = 0.0) -> float:
    """For small losses: (1 - (u0+Δ/2)/M)/(1+w/Δ). Kokolis et al., arXiv 2410.21680; u0 is D plus the lag."""
    return (1 - (dead + interval / 2) / mtbf) / (1 + stall / interval)


def daly_interval(mtbf: float, stall: float) -> float:
    """Daly's series for the best interval: y·(1+⅓√(w/2M)+(w/2M)/9)-w with y = √(2wM), for w < 2M."""
    half = stall / (2 * mtbf)
    return math.sqrt(2 * stall * mtbf) * (1 + math.sqrt(half) / 3 + half / 9) - stall


def mtbf_min(nodes: int, rate: float) -> float:
    return 24_000 / (nodes * rate) * 60


@pytest.mark.parametrize("name", WORKED)
def test_closed_forms_give_the_worked_ratios(name):
    mtbf, dead, interval, stall, lag, small, exact, exposed = WORKED[name]
    assert ettr_small(mtbf, dead + lag, interval, stall) == pytest.approx(small, abs=1.5e-5)
    assert forms.ettr(mtbf, dead, interval, stall, lag) == pytest.approx(exact, abs=1.5e-5)
    if exposed is not None:
        assert ettr_exposed(mtbf, dead, interval, stall) == pytest.approx(exposed, abs=1.5e-5)


@pytest.mark.parametrize(
    ("name", "count"), cases([("E1", 100), *((name, 400) for name in WORKED)], default=[("E1", 100)])
)
def test_simulated_worked_example(name, count):
    mtbf, dead, interval, stall, lag, _, exact, _ = WORKED[name]
    assert run(mtbf, dead, interval, stall, lag, count=count).ettr == pytest.approx(exact, abs=0.003)


@pytest.mark.parametrize("name", cases(WORKED, default=["E1", "E5-async"]))
def test_the_command_answers_the_worked_examples(name):
    mtbf, dead, interval, stall, lag, _, exact, _ = WORKED[name]
    saves = {"checkpoint_interval": interval * 60, "checkpoint_cost": stall * 60, "checkpoint_lag": lag * 60}
    assert asked(mtbf=mtbf / 60, downtime=dead * 60, **saves) == pytest.approx(exact, abs=0.003)


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKED)
def test_only_the_mean_of_the_dead_time_matters(name):
    mtbf, dead, interval, stall, lag, *_ = WORKED[name]
    law = f"lognormal:{dead * 60 / math.exp(2)},2"
    found = run(mtbf, law, interval, stall, lag)
    mean = (
        (found.elapsed_s - found.replicas[0].trained_s) / 400 / 60
    )  # 400 draws of so wild a law miss its mean by far
    assert found.ettr == pytest.approx(forms.ettr(mtbf, mean, interval, stall, lag), abs=0.003)


@pytest.mark.parametrize("name", cases(EXPOSED, default=[*EXPOSED][:1]))
def test_simulated_worked_example_where_restarts_fail_too(name):
    mtbf, dead, interval, stall, _, _, _, exposed = EXPOSED[name]
    count = 2500 if mtbf == 30 else 300  # a restart that fails takes a gap: the sample is not even any more
    found = run(mtbf, 0, interval, stall, restart=dead * 60, exposed=True, count=count)
    assert found.ettr == pytest.approx(exposed, abs=0.01)


@pytest.mark.parametrize("shape", cases(SHAPES, default=[*SHAPES][:1]))
def test_other_failure_laws(shape):
    scale = 474 / math.gamma(1 + 1 / shape)
    exact = ettr_renewal(lambda t: math.exp(-((t / scale) ** shape)), 474, 20, 60, 2)
    assert exact == pytest.approx(SHAPES[shape], abs=6e-5)
    assert run(474, 20, 60, 2, shape=shape).ettr == pytest.approx(SHAPES[shape], abs=0.003)


@pytest.mark.parametrize(("stall", "mtbf", "young", "first", "daly", "exact"), OPTIMA)
def test_best_interval(stall, mtbf, young, first, daly, exact):
    assert math.sqrt(2 * stall * mtbf) == pytest.approx(young, abs=0.006)
    assert math.sqrt(2 * stall * mtbf) - stall == pytest.approx(first, abs=0.006)
    assert daly_interval(mtbf, stall) == pytest.approx(daly, abs=0.002)
    assert best_interval(mtbf, stall) == pytest.approx(exact, abs=0.002)


@pytest.mark.parametrize(("nodes", "rate", "dead", "interval", "stall", "small", "exact"), WHAT_IFS)
def test_published_what_ifs(nodes, rate, dead, interval, stall, small, exact):
    mtbf = mtbf_min(nodes, rate)
    assert ettr_small(mtbf, dead, interval, stall) == pytest.approx(small, abs=0.006)
    if exact is not None:
        saves = {"checkpoint_interval": interval * 60, "checkpoint_cost": stall * 60}
        found = asked(nodes=nodes, rate=rate, downtime=dead * 60, **saves)
        assert found == pytest.approx(exact, abs=0.004)


@pytest.mark.parametrize(("rate", "stall", "ratio"), [(6.5, 5, 0.74), (6.5, 10 / 60, 0.92), (1, 5, 0.898)])
def test_published_what_ifs_at_the_best_interval(rate, stall, ratio):
    mtbf = mtbf_min(1500, rate)
    interval = math.sqrt(2 * stall * mtbf)
    assert ettr_small(mtbf, 5, interval, stall) == pytest.approx(ratio, abs=0.015)


@pytest.mark.parametrize(
    ("late", "count"), cases([(15, 100), *((late, 400) for late in HANG_LEVER)], default=[(15, 100)])
)
def test_hang_lever(late, count):
    """12 % of faults are hangs that are seen so many minutes later."""
    mean, exact = HANG_LEVER[late]
    assert forms.ettr(474, mean, 30, 0.5) == pytest.approx(exact, abs=6e-5)
    detect = {"crash": 600, "hang": late * 60}
    found = run(474, 10, 30, 0.5, detect=detect, kinds={"crash": 0.88, "hang": 0.12}, count=count)
    hangs = found.replicas[0].faults["hang"] / count
    assert found.ettr == pytest.approx(forms.ettr(474, 10 * (1 - hangs) + late * hangs, 30, 0.5), abs=0.003)


@pytest.mark.parametrize("rate", cases(GRID, default=[*GRID][:1]))
def test_grid(rate):
    for nodes, exact in zip(GRID_NODES, GRID[rate], strict=True):
        mtbf = mtbf_min(nodes, rate)
        assert forms.ettr(mtbf, 15, 30, 0.5) == pytest.approx(exact, abs=6e-5)
        found = asked(nodes=nodes, rate=rate, downtime=900, checkpoint_interval=1800, checkpoint_cost=30)
        assert found == pytest.approx(exact, abs=0.004)


@pytest.mark.parametrize(("nodes", "rate", "days", "spares"), SPARES)
def test_spares(nodes, rate, days, spares):
    assert abs(forms.spares_needed(nodes * rate / 1000 * days) - spares) <= (spares > 50)


# What was observed, and within what the preset must come out.
OBSERVED = {
    "llama3-published": (0.88, 0.93),
    "byterobust-dense": (0.96, 0.98),
    "opt-cloud": (0.55, 0.63),
    "bloom-slurm": (0.91, 0.94),
}


@pytest.mark.parametrize("name", cases(OBSERVED, default=["bloom-slurm"]))
def test_observed_ratio(name):
    least, most = OBSERVED[name]
    scenario = Scenario.model_validate(presets()[name].scenario)
    assert least <= simulate(scenario, replicas=1, seed=1).ettr <= most


@pytest.mark.parametrize("count", cases([100, 400], default=[100]))
def test_bloom_with_its_hardware_alone(count):
    assert forms.ettr(mtbf_min(48, 3.0), 15, 175, 0.67) == pytest.approx(0.986, abs=0.001)
    assert run(mtbf_min(48, 3.0), 15, 175, 0.67, count=count).ettr == pytest.approx(0.986, abs=0.003)


@pytest.mark.parametrize("count", cases([100, 400], default=[100]))
def test_planned_stops(count):
    """Each W of running time costs D_p: times 1/(1+D_p/W)."""
    without = run(474, 20, 30, 0, count=count).ettr
    found = run(474, 20, 30, 0, planned_every_h=10, planned=3600, count=count).ettr
    assert found == pytest.approx(without / (1 + without * 1 / 10), abs=0.01)


@pytest.mark.parametrize("count", cases([100, 400], default=[100]))
def test_relapse(count):
    """A restart on the bad node fails with chance q: D grows by D·q/(1-q) while no other node can stand in."""
    found = run(474, 20, 30, 0.5, relapse=0.3, count=count)
    assert found.ettr == pytest.approx(forms.ettr(474, 20 / 0.7, 30, 0.5), abs=0.006)
