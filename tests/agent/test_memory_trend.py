"""The agent's forecast of host memory, on made-up curves and a made-up clock."""

import math
import random
from dataclasses import dataclass
from pathlib import Path

import pytest

from ciuic.agent.containment import report_failures
from ciuic.agent.heartbeat import Report, Reporter, first_beat
from ciuic.agent.runtime import memory
from ciuic.agent.snapshots.sizing import Limit, Source, enforced_limits
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.memory import MEMORY
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.snapshots.report import SNAPSHOTS, SnapshotReport
from tests.supervisor.core.world import small_config

GB = 10**9
LIMIT = 100


@dataclass
class Node:
    """Its curves give GB for a second. It has LIMIT of them."""

    monkeypatch: pytest.MonkeyPatch

    def __post_init__(self):
        self.heartbeat = Reporter(path=Path(), period_s=1, beat=first_beat("a", 1, 1, "host"))
        self.trend = memory.MemoryTrend(small_config(job={"time_limit_min": 10**4}), self.heartbeat, 0)
        self.limits = []
        self.monkeypatch.setattr(memory, "enforced_limits", lambda: self.limits)

    def run(self, used, seconds, *, step=None, held=lambda _: 0, total=10**8, generation=1, since=0):
        """Second → its report."""
        reports, step = {}, step or (lambda at: at // (1 + seconds // 500))
        for at in range(since, seconds):
            left = round((LIMIT - used(at) - held(at)) * GB)
            self.limits = [Limit(source=Source.JOB, total=LIMIT * GB, left=left)]
            self.heartbeat.health(SNAPSHOTS, SnapshotReport(held_bytes=held(at) * GB).encode())
            worker = WorkerHeartbeat(rank=0, local_rank=0, pid=1, step=step(at))
            report = Report(workers=(worker,), training=TrainingStatus(step=step(at), total=total))
            self.trend.observe(report, generation, at)
            reports[at] = self.heartbeat.beat.health.get(MEMORY, {})
        report_failures(pytest.fail)
        return reports


@pytest.fixture
def node(monkeypatch):
    report_failures(lambda _: None)
    return Node(monkeypatch)


def forecasts(reports) -> list[int]:
    return [at for at, report in reports.items() if "forecast" in report]


def writes(reports) -> list[int]:
    return [
        at
        for at, report in reports.items()
        if report.get("writes", 0) > reports.get(at - 1, {}).get("writes", 0)
    ]


def noise(at, size):
    return random.Random(at).uniform(-size, size)


HEALTHY = {
    "flat, close to the limit": lambda at: 95 + noise(at, 2),
    "a cache that fills": lambda at: 70 - 30 * math.exp(-at / 200),
    "two snapshots, a save and an evaluation that keep memory": lambda at: (
        40 + 12 * sum(at > n for n in (2, 5, 9, 14))
    ),
    "peaks": lambda at: 99 if at % 100 > 80 else 40,
    "a saw-tooth": lambda at: 40 + 25 * (at % 300) / 300,
    "slow growth": lambda at: 40 + at / 200,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_programs_get_no_forecast(node, name):
    assert not forecasts(node.run(HEALTHY[name], 1200))


def test_only_the_first_tooth_of_a_large_saw_tooth_looks_like_a_leak(node):
    reports = node.run(lambda at: 40 + 50 * (at % 300) / 300 + noise(at, 0.3), 1500)
    assert max(forecasts(reports)) < 400


def test_start_up_an_evaluation_and_snapshots_are_no_growth(node):
    assert not forecasts(node.run(lambda at: min(95, at / 3), 400, step=lambda at: max(0, at - 300)))
    evaluating = {"step": lambda at: at if at > 300 else min(at, 50), "generation": 2}
    assert not forecasts(node.run(lambda at: 20 + (at / 4 if 50 < at <= 300 else 0), 400, **evaluating))
    assert not forecasts(node.run(lambda _: 20, 400, held=lambda at: min(70, at), generation=3))


LEAKS = {
    "even": (lambda at: 20 + at / 25, 2000),
    "noisy": (lambda at: 20 + at / 25 + noise(at, 0.5), 2000),
    "in blocks": (lambda at: 20 + at // 50 * 2, 2000),
    "late": (lambda at: 20 + max(0, at - 1500) / 5, 1900),
    "under a saw-tooth": (lambda at: 20 + at / 25 + at % 50 / 5, 1790),
    "under the peaks of saves": (lambda at: 20 + at / 25 + 20 * (at % 50 > 45), 1500),
    "with a jump at the first save": (lambda at: 20 + at / 25 + 20 * (at > 500), 1500),
    "within a minute": (lambda at: 20 + 2 * at, 40),
}


@pytest.mark.parametrize("name", LEAKS)
def test_a_leak_is_forecast_in_time_and_without_a_break(node, name):
    used, end = LEAKS[name]
    reports = node.run(used, end)
    first, begin = forecasts(reports)[0], 1500 * (name == "late")
    assert forecasts(reports) == list(range(first, end))
    assert end - first > 0.4 * (end - begin)
    assert reports[first]["forecast"]["left_s"] == pytest.approx(end - first, rel=0.2)


def test_the_state_is_written_once_before_snapshots_are_given_up_and_once_before_the_limit(node):
    reports = node.run(
        lambda at: 20 + at / 25, 2000, held=lambda at: 20 * (at < 1437)
    )  # 2.5 GB are left then
    first, second = writes(reports)
    assert 1437 - 125 < first < 1437 - 100  # 10 GB take 100 s
    assert 2000 - 150 < second < 2000 - 100
    assert forecasts(reports) == list(range(forecasts(reports)[0], 2000))


def test_a_long_evaluation_does_not_interrupt_the_forecast(node):
    def step(at):
        return min(at, 250) + max(0, at - 450)

    reports = node.run(lambda at: 20 + step(at) / 5, 600, step=step)
    assert forecasts(reports) == list(range(forecasts(reports)[0], 600))
    assert forecasts(reports)[0] < 250


def test_long_steps_leave_time_for_the_write(node):
    (at,) = writes(node.run(lambda at: 90 + at // 200 / 2, 4000, step=lambda at: at // 200))
    assert 4000 - 600 <= at <= 4000 - 400


def test_the_forecast_ends_with_the_growth_and_with_a_restart(node):
    stopped = node.run(lambda at: 20 + min(at, 300) / 5, 600)
    assert 300 < forecasts(stopped)[-1] < 420
    assert forecasts(node.run(lambda at: at / 10, 900, since=600, generation=2))[-1] == 899
    assert not forecasts(node.run(lambda at: at / 10, 910, since=900, generation=3))


def test_the_end_is_that_of_the_training_or_of_the_job(node):
    assert node.run(lambda _: 20, 101, step=lambda at: 5000 + 2 * at, total=6000)[100]["ends_s"] == 400
    assert node.run(lambda _: 20, 101, generation=2)[100]["ends_s"] == 60 * 10**4 - 100


def test_a_bounded_list_of_samples_covers_days():
    samples = []
    for at in range(0, 300_000, 100):
        samples = memory.thinned([*samples, memory.Sample(at, at - 400_000, at - 400_000)])
    assert len(samples) == 400
    assert memory.growth(samples)[0] == pytest.approx(1)


def test_page_cache_is_not_counted(tmp_path):
    def left(cache):
        stat = f"anon 1000\nactive_file {cache // 2}\ninactive_file {cache // 2}"
        group = {"memory.max": 8000, "memory.current": 1000 + cache, "memory.stat": stat}
        files = {
            "proc/self/cgroup": "0::/",
            **{f"sys/fs/cgroup/{name}": text for name, text in group.items()},
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        return [limit.left for limit in enforced_limits(tmp_path)]

    assert left(0) == left(7000) == [7000]
