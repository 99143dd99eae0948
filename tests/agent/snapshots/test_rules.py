"""When an agent asks for a flush by itself, and what it tells its server."""

import signal
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from ciuic.agent.decide import SETTLE_S, TERMINATED, Leave, Situation, Stage, decide
from ciuic.agent.heartbeat import first_beat
from ciuic.agent.snapshots.rules import ending_of, plan_of
from ciuic.agent.workers.commands import CommandForwarder
from ciuic.formats.protocol.control import Control, Order, OrderKind
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.non_finite import LOSS, NonFinite
from ciuic.formats.protocol.peers import beat_of, facts_of
from ciuic.formats.snapshots.preservation import SnapshotDisposition, fate
from ciuic.states import ControlPhase

GO = Control(attempt=1, generation=2, phase=ControlPhase.GO, members=("a", "b"), master="m", port=1)
TRAINING = Situation(
    node="a", index=0, attempt=1, generation=2, nodes=2, spares=0, stage=Stage.STARTED, control=GO, alive=1
)
CRASHED = {"alive": 0, "codes": (1,)}
BETWEEN = {"alive": 0, "stage": Stage.READY, "control": replace(GO, phase=ControlPhase.PREPARE)}


def peer(**fields):
    return {"b": replace(first_beat("b", 1, 2, "host"), **fields)}


@pytest.mark.parametrize(
    ("changes", "due"),
    [
        ({}, False),
        (CRASHED, False),
        (BETWEEN, False),
        ({"save_signal": True}, False),
        ({"save_signal": True, "alive": 0, "codes": (75,), "peers": peer(done_code=75)}, True),
        ({"save_signal": True, "alive": 0, "codes": (75,)}, False),  # a peer may still be saving
        ({"save_signal": True, "overdue": True}, True),
        ({"overdue": True}, False),
        ({"alive": 0, "codes": (0,), "peers": peer(done_code=0), "unfinished": True}, True),
        ({"alive": 0, "codes": (0,), "peers": peer(done_code=0)}, False),
        ({**CRASHED, "terminated": True, "save_signal": True}, False),
        ({**CRASHED, "sigterm_s": 1.0}, False),
        ({**CRASHED, "sigterm_s": 3.0}, True),
        ({**CRASHED, "control": replace(GO, attempt=2)}, False),
        ({**CRASHED, "control": replace(GO, phase=ControlPhase.LEAVE)}, False),
        ({**CRASHED, "unattended_s": 1e6}, True),
        ({**CRASHED, "save_signal": True}, True),
        ({**CRASHED, "control": replace(GO, phase=ControlPhase.SAVE)}, True),
        ({"alive": 0, "codes": (-signal.SIGUSR1,), "save_signal": True}, True),
        ({"peers": peer(done_code=1)}, True),
        ({**BETWEEN, "save_signal": True}, True),
        ({**BETWEEN, "hopeless": True}, True),
        ({**BETWEEN, "unfit": "a GPU is gone"}, True),
    ],
)
def test_when_the_snapshot_is_written_without_a_command(changes, due):
    situation = replace(TRAINING, **changes)
    assert (fate(ending_of(situation, decide(situation))) is SnapshotDisposition.WRITE) is due


def test_no_agent_leaves_without_a_flush_unless_it_is_cancelled_or_the_training_is_complete():
    choices = {
        "stage": list(Stage),
        "control": [replace(GO, phase=phase) for phase in ControlPhase] + [replace(GO, attempt=2)],
        "alive": [0, 1],
        "codes": [(), (0,), (75,), (1,), (-signal.SIGUSR1,)],
        "peers": [{}, *(peer(done_code=code) for code in (0, 1, 75, TERMINATED))],
        "sigterm_s": [None, SETTLE_S, 1e3],
        "unattended_s": [0.0, 1e6],
        "since_done_s": [0.0, 1e6],
        **{name: [False, True] for name in ("save_signal", "terminated", "unfinished", "hopeless")},
    }
    codes = set()
    for values in product(*choices.values()):
        now = replace(TRAINING, **dict(zip(choices, values, strict=True)))
        if not isinstance(action := decide(now), Leave):
            continue
        cancelled = now.terminated or now.control.phase is ControlPhase.LEAVE
        trains = now.stage is Stage.STARTED and set(now.codes) <= {0, 75}
        removed = action.code == 77 or (action.code == TERMINATED and trains)  # another job or node goes on
        complete = action.code == 0 and not now.unfinished
        assert (fate(ending_of(now, action)) is SnapshotDisposition.WRITE) is not (
            cancelled or removed or complete
        ), now
        codes.add(action.code)
    assert codes == {0, 1, 75, 77, TERMINATED}


@pytest.mark.parametrize(("changes", "since"), [({}, 0), ({"disk_only": True}, 3), ({"max_step": 0}, 3)])
def test_a_rollback_rules_out_earlier_generations_as_soon_as_it_is_ordered(changes, since):
    control = replace(GO, generation=3, phase=ControlPhase.PREPARE, **changes)
    assert plan_of(replace(TRAINING, control=control), "").flush_since == since


def test_replicas_go_round_the_members_or_to_a_ready_spare():
    assert [plan_of(TRAINING, "").replica_targets(node) for node in "ab"] == [("b",), ("a",)]
    alone = replace(TRAINING, control=replace(GO, members=("a",)))
    assert plan_of(replace(alone, peers=peer(ready_for=2)), "").replica_targets("a") == ("b",)
    assert plan_of(replace(alone, peers=peer(ready_for=1)), "").replica_targets("a") == ()


def test_a_flush_order_is_not_for_rank_0():
    pages = []
    first = SimpleNamespace(page=SimpleNamespace(give_orders=pages.append))
    orders = (Order(id="f", kind=OrderKind.FLUSH), Order(id="c", kind=OrderKind.CHECKPOINT))
    assert CommandForwarder().forward(replace(GO, orders=orders), first, GO.at) == (("c",), "")
    assert [order["id"] for order in pages[0]["orders"]] == ["c"]


def xid(number):
    return {"gpu_faults": (GpuFault(gpu=3, kind=FaultKind.XID, detail=str(number)),)}


NAN = {"non_finite": NonFinite(what=LOSS, doubtful=True)}
DEAD = {"workers": (WorkerHeartbeat(rank=1, local_rank=0, pid=1, exit_code=1),)}


@pytest.mark.parametrize(
    ("facts", "since"),
    [(xid(95), 3), (NAN | DEAD, 3), (xid(79), 0), (NAN, 0), (DEAD, 0), (xid(95) | {"generation": 1}, 0)],
)
def test_a_snapshot_that_may_be_corrupt_is_ruled_out_without_a_supervisor(facts, since):
    summarized = beat_of("b", 1, 1, facts_of(peer(**facts)["b"]))
    assert plan_of(replace(TRAINING, peers={"b": summarized}), "").flush_since == since
