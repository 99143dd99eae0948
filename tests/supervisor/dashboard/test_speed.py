"""A run's speed on the dashboard, in its list of runs and in Prometheus."""

import pytest

from ciuic.supervisor.dashboard.channel import dumped
from ciuic.supervisor.dashboard.current import list_row, speed_panel
from ciuic.supervisor.dashboard.merge_patch import changes
from ciuic.supervisor.view.run_view import build_view
from tests.supervisor.dashboard.scenes import look_at, timed
from tests.supervisor.view.test_run_view import exported


def panel(count: int, slow: dict[int, float], noise: float = 0.0) -> dict:
    return speed_panel(build_view(look_at("r", nodes=count // 8, odd=timed(count, slow, noise=noise))))


@pytest.mark.parametrize("count", [64, pytest.param(16_384, marks=pytest.mark.slow)])
def test_of_many_ranks_the_slowest_come_first_in_a_few_bytes(count) -> None:
    found = panel(count, {rank: 0.06 + rank / 1000 for rank in range(30, 50)})
    rows = [(row["rank"], row["slow"]) for row in found["rows"].values()]
    assert rows == [*((rank, True) for rank in range(49, 41, -1)), *((rank, False) for rank in range(4))]
    assert found["lines"][-1][0] == f"Showing 12 of {count:,} ranks, the slow ones first."
    assert len(dumped(found)) < 4000


def test_without_a_slow_rank_the_first_are_shown() -> None:
    assert panel(24, {})["lines"][-1][0] == "Showing the first 4 of 24 ranks."
    assert len(panel(16, {})["rows"]) == 16


def test_noise_does_not_change_the_bars_and_a_patch_has_only_the_rank_that_changed() -> None:
    before = panel(8, {1: 0.1})
    assert changes(before, panel(8, {1: 0.1}, noise=0.0002)).keys() <= {"lines"}
    assert changes(before, panel(8, {1: 0.1, 5: 0.012}))["rows"].keys() == {"5"}


def test_a_scripts_tokens_are_in_the_list_and_in_prometheus() -> None:
    seen = look_at("r", nodes=1, odd=timed(8, {}))
    assert list_row(build_view(seen))["speed"] == 8 * 128 / 0.2
    values = [value for key, value in exported([seen]).items() if key[0] == "ciuic_run_tokens_per_second"]
    assert values == [8 * 128 / 0.2]
