"""A worker as its agent sees it: where its time goes."""

import pytest

from ciuic.agent.workers import fork_server
from ciuic.agent.workers.worker import new_worker
from ciuic.formats.protocol.speed import Details
from ciuic.states import Phase


class NoOutput:
    last_lines = ()

    def drain(self) -> None: ...
    def close(self) -> None: ...


@pytest.fixture
def worker(tmp_path):
    made = new_worker(tmp_path / "page", NoOutput(), rank=0, local_rank=0, now=0.0)
    made.page.mark(step=0, phase=Phase.DATA)
    yield made
    made.close()


def test_the_time_of_a_step_is_the_mean_of_the_recent_ones(worker, monkeypatch) -> None:
    clock = [1_000_000_000]
    monkeypatch.setattr("ciuic_progress.monotonic_ns", lambda: clock[0])

    def step(number: int, forward_s: float) -> None:
        worker.page.mark(step=number - 1, phase=Phase.FORWARD)
        clock[0] += int(forward_s * 1e9)
        worker.page.mark(step=number, phase=Phase.DATA)
        worker.poll(clock[0] / 1e9)

    step(1, 5.0)
    assert worker.spent() == ({}, "")  # the first step of a generation is not usual
    for number in range(2, 62):
        step(number, 1.0)
    assert worker.beat(99.0).spent["forward"] == pytest.approx(1.0, abs=0.001)
    for number in range(62, 132):
        step(number, 3.0)
        worker.spent()
    spent, details = worker.spent()
    assert spent == {"forward": pytest.approx(3.0, abs=0.001)}
    assert (Details.of(details).step_s, Details.of(details).timed) == (3.0, 16)
    assert worker.spent(whole=True)[0]["forward"] == pytest.approx((59 + 3 * 70) / 129, abs=0.001)


@pytest.mark.quick
def test_a_missing_program_is_named_as_it_was_written():
    with pytest.raises(FileNotFoundError, match=r"No such file or directory: 'no-such-program-x'"):
        fork_server._become(["no-such-program-x"], {"PATH": "/usr/bin:/bin"})


def test_the_first_step_is_reported_at_once_and_later_ones_are_not(worker) -> None:
    worker.poll(0.0)
    news = []
    for step in (1, 2, 3):
        worker.page.mark(step=step, phase=Phase.DATA)
        news.append(worker.poll(float(step)))
    assert news == [True, False, False]
