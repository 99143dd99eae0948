"""How often an agent reads its orders: once a second, and more often only while it awaits one."""

import pytest

from ciuic.agent import inbox
from ciuic.agent.decide import Stage, awaited
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, write_control
from ciuic.states import ControlPhase
from tests.agent.test_decide import at

pytestmark = pytest.mark.quick


@pytest.fixture
def reads(tmp_path, monkeypatch):
    """The moments at which an agent that sleeps as it is told checks control.json."""

    def simulate(seconds: float, expected, agents: int = 2) -> list[float]:
        news = inbox.Inbox(RunDir(path=tmp_path), 1, local=False, tell=pytest.fail, agents=agents)
        now, moments = 0.0, []
        monkeypatch.setattr(news, "_control_stamp", lambda: moments.append(now))
        while now < seconds:
            news.refresh(now, peers_matter=False)
            news.expect(expected(now), now)
            now += min(0.1, news.wait_s(now)) + 1e-9
        return moments

    return simulate


def delay(moments: list[float], written_at: float) -> float:
    return min(moment for moment in moments if moment >= written_at) - written_at


def test_an_agent_that_awaits_nothing_reads_once_a_second(reads):
    assert len(reads(59.5, lambda _: 0)) == 60


def test_an_awaited_order_is_read_within_a_tenth_of_the_wait(reads):
    moments = reads(20, lambda now: int(now >= 5.25))
    for waited in (0.1, 0.3, 1.0, 4.0):
        assert delay(moments, 5.3 + waited) <= max(0.02, waited / 10) + 1e-6


def test_an_order_that_never_comes_costs_a_bounded_number_of_reads(reads):
    assert len(reads(600, lambda _: 1)) < 600 + 50


def test_each_wait_starts_afresh(reads):
    moments = reads(40, lambda now: 1 if now < 30 else 2)
    assert delay(moments, 30.2) <= 0.02 + 1e-6


@pytest.mark.parametrize("agents", [256, 2048])
def test_a_large_job_reads_no_more_than_2048_nodes_do_anyway(reads, agents):
    assert agents * len(reads(0.999, lambda _: 1, agents)) <= 2048


def test_awaiting_an_order_does_not_read_the_peers_more_often(tmp_path, monkeypatch):
    listed = []
    monkeypatch.setattr(inbox.PeerView, "poll", lambda _, now, urgent: listed.append(now))
    run = RunDir(path=tmp_path)
    news = inbox.Inbox(run, 1, local=False, tell=pytest.fail)
    news.refresh(0.0, peers_matter=True)
    news.expect(1, 0.0)
    write_control(run, Control(attempt=1, generation=2, phase=ControlPhase.PREPARE))
    news.refresh(0.05, peers_matter=True)
    assert (news.control.generation, len(listed)) == (2, 1)


def test_who_awaits_an_order():
    prepare = Control(attempt=1, generation=2, phase=ControlPhase.PREPARE, members=("0", "1"))
    go = Control(attempt=1, generation=2, phase=ControlPhase.GO, members=("0", "1"), master="m", port=5)
    assert awaited(at(codes=(-9,), alive=0)) == 1
    assert awaited(at(Stage.READY, generation=2, control=prepare)) == 2
    assert awaited(at()) == 0
    assert awaited(at(codes=(0,), alive=0)) == 0
    assert awaited(at(Stage.CLEARING, generation=2, control=prepare)) == 0
    assert awaited(at(Stage.READY, node="spare", generation=2, control=go)) == 0
