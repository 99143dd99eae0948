"""The daemon polls less often when its iterations take more than their share of a core."""

from types import SimpleNamespace

import pytest

from ciuic.formats.layout import Root
from ciuic.supervisor.service import daemon


@pytest.fixture
def delays(tmp_path, monkeypatch):
    """The wait that follows each iteration of one run, given the processor time of each."""

    def measure(costs):
        readings = iter([reading for cost in costs for reading in (0.0, cost)])
        monkeypatch.setattr(daemon, "time", SimpleNamespace(thread_time=lambda: next(readings)))
        clocks = daemon.Clocks(monotonic=lambda: 0.0)
        supervisor = daemon.Daemon(Root(path=tmp_path), None, daemon.Options(), print, clocks)
        runs = [SimpleNamespace(tick=lambda: None, recovering=False, due_at=0.0) for _ in costs]
        for run in runs:
            supervisor._paced_round("run", run)
        return [run.due_at for run in runs]

    return measure


def test_what_the_first_iteration_loads_delays_no_later_one(delays):
    assert delays([2.0, 0.01, 0.01]) == [0, 0, 0]


@pytest.mark.parametrize(("cost", "delay"), [(0.05, 0), (0.2, 2), (1.0, 4)])
def test_lasting_costs_are_kept_to_a_tenth_of_a_core_within_a_limit(delays, cost, delay):
    assert delays([cost] * 30)[-1] == pytest.approx(delay, rel=0.01)
