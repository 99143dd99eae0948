"""The agent's end of the snapshot server, turn by turn."""

import contextlib
import itertools
import time
from dataclasses import replace

import pytest

from ciuic.agent.decide import TERMINATED, Leave, Situation, Stage, Wait
from ciuic.agent.heartbeat import Reporter, first_beat
from ciuic.agent.network import Link
from ciuic.agent.snapshots.plan import Settings
from ciuic.agent.snapshots.service import SnapshotService
from ciuic.formats.protocol.control import Control, Order, OrderKind
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.report import Mode, snapshot_report
from ciuic.messages import code_of
from ciuic.states import ControlPhase
from tests.agent.snapshots.ranks import fill, manifest_of
from tests.waiting import freeze, wait_for

GO = Control(attempt=1, generation=1, phase=ControlPhase.GO, members=("a",), master="127.0.0.1", port=1)
TRAINING = Situation(
    node="a", index=0, attempt=1, generation=1, nodes=1, spares=0, stage=Stage.STARTED, control=GO, alive=1
)
LINK = Link(interface="lo", address="127.0.0.1")


class Node:
    def __init__(self, path) -> None:
        self.notes: list[str] = []
        self.reporter = Reporter(path=path / "beat", period_s=1.0, beat=first_beat("a", 1, 1, "host"))
        settings = Settings(run_dir=str(path), attempt=1, node="a", nodes=1)
        self.keeper = SnapshotService(
            settings, self.reporter, self.notes.append, lambda t: t.replace("hunter2", "***")
        )
        self.client = SnapshotClient.connect({**self.keeper.variables, "CIUIC_GENERATION": "1"}, 0)

    def until(self, condition):
        def turn():
            self.keeper.delays_action(TRAINING, Wait(), LINK, time.monotonic())
            report = snapshot_report(self.reporter.beat)
            return report is not None and condition(report) and report

        return wait_for(turn)


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    with contextlib.closing(made.client):
        made.until(lambda _: True)
        yield made
    made.keeper.end()


def test_only_a_new_mode_hurries_the_heartbeat_and_its_reason_is_masked(node):
    node.reporter.changed, name = False, "step-000000007-a0001-g0001"
    fill(node.client.begin(name, {"file": 4}, keep="")["file"], b"data")
    node.client.commit(name, manifest_of(7, 1, 1))
    node.until(lambda report: (report.step, report.held_bytes) == (7, 4))
    assert not node.reporter.changed
    node.client.switch_off("failed with hunter2")
    report = node.until(lambda report: report.mode is Mode.OFF)
    assert (report.reason, node.reporter.changed) == ("failed with ***", True)
    assert node.notes == ["snapshots are off: failed with ***"]


def test_a_frozen_server_is_replaced_and_does_not_hold_the_agent(node):
    freeze(node.keeper._server.pid)
    ordered = replace(TRAINING, control=replace(GO, orders=(Order(id="f", kind=OrderKind.FLUSH),)))
    clock = itertools.count(time.monotonic())
    assert node.keeper.delays_action(ordered, Leave(code=1, why=""), LINK, next(clock))
    assert not node.keeper.delays_action(ordered, Leave(code=TERMINATED, why=""), LINK, next(clock))
    assert not all(
        node.keeper.delays_action(ordered, Leave(code=1, why=""), LINK, next(clock)) for _ in range(40)
    )
    assert node.reporter.beat.orders_done == ("f",)
    assert "has not answered" in node.notes[0]
    node.keeper.delays_action(TRAINING, Wait(), LINK, next(clock))
    node.until(lambda report: report.mode is Mode.ON)


def test_only_a_server_that_keeps_ending_is_reported_as_lasting(node, monkeypatch):
    def cannot_start(*_):
        raise OSError("no more processes")

    def reason_at(now):
        node.keeper.delays_action(TRAINING, Wait(), LINK, now)
        return code_of(snapshot_report(node.reporter.beat).reason).removeprefix("snapshot_server.")

    monkeypatch.setattr("ciuic.agent.snapshots.service.start_server", cannot_start)
    node.keeper.end()
    start = time.monotonic()
    assert [reason_at(start + 10 * turn) for turn in range(5)] == [*["exited"] * 4, "keeps_exiting"]
