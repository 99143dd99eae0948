"""The warning that host memory runs out, and the write before it does."""

from dataclasses import replace

import pytest

from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.control import Order, OrderKind
from ciuic.formats.protocol.memory import MEMORY, Forecast, MemoryReport
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import localize
from ciuic.states import JobState
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.policy.warnings import new_events
from tests.supervisor.core.make import NOW, control, history, node, seen
from tests.supervisor.core.policy.test_decide import CONFIG, act, names, only
from tests.supervisor.core.policy.test_snapshots import health

WARNED = Warned(topic=MEMORY, reason="grows")
WITHDRAWN = [Warned(topic=MEMORY, reason="")]


def leaking(number, left_s=600, *, ends_s=10**6, writes=0, generation=1, snapshots=None):
    report = MemoryReport(generation=generation, ends_s=ends_s, writes=writes)
    if left_s is not None:
        report["forecast"] = Forecast(
            used=58 * 10**9, limit=64 * 10**9, machine=False, rate=10**7, left_s=left_s
        )
    return node(number, health={MEMORY: report, **(snapshots or {})})


def warnings(observation, *past):
    return list(
        new_events(JudgeInput(observation=observation, history=history(*past), config=CONFIG, now=NOW))
    )


def test_one_warning_names_the_node_with_the_least_time():
    observation = seen(leaking(0, 900), leaking(1))
    (warned,) = warnings(observation)
    assert warned.reason == (
        "node n1 uses 58.00 of 64.00 GB of host memory; at 600.0 MB more per minute it reaches the limit in about 10.0 min"
    )
    assert "10.0 分钟" in localize(warned.reason, "zh")
    assert "job.sbatch.mem" in warned.advice
    assert not warnings(observation, warned)
    assert names(act(history(warned), observation)) == ["Tell"]


def test_growth_that_the_run_outlasts_is_no_warning_whichever_node_knows_the_end():
    assert not warnings(seen(leaking(0, None, ends_s=500), leaking(1)))
    assert not warnings(seen(leaking(0, None, ends_s=500), leaking(1)), WARNED)
    assert warnings(seen(leaking(0, None, ends_s=300), leaking(1)), WARNED) == WITHDRAWN
    assert not act(history(), seen(leaking(0, None, ends_s=5), leaking(1, 10, writes=1)))


@pytest.mark.parametrize(
    "observation",
    [
        seen(leaking(0, None), node(1)),
        seen(leaking(0), leaking(1), generation=2),
        seen(leaking(0), job=QueueReading(state=JobState.ENDED_OK)),
    ],
)
def test_it_is_withdrawn_when_the_growth_the_generation_or_the_job_ends(observation):
    assert warnings(observation, WARNED) == WITHDRAWN


def test_unreadable_heartbeats_withdraw_nothing():
    assert not warnings(replace(seen(), nodes=()), WARNED)


@pytest.mark.parametrize(
    ("snapshots", "kind"),
    [
        (health(), OrderKind.FLUSH),
        (health(step=-1), OrderKind.CHECKPOINT),
        (health(mode=Mode.OFF, reason="no room"), OrderKind.CHECKPOINT),
        (None, OrderKind.CHECKPOINT),
    ],
)
def test_the_state_is_written_once_for_all_nodes_and_nothing_restarts(snapshots, kind):
    def actions(writes, *orders):
        nodes = (
            leaking(0, 9, writes=1, snapshots=health()),
            leaking(1, 9, writes=writes, snapshots=snapshots),
        )
        found = act(history(), seen(*nodes, control=control(orders=orders)))
        return [action for action in found if not isinstance(action, do.Tell)]

    (first,) = actions(0)
    assert (type(first), first.kind) == (do.PassOn, kind)
    given = Order(id=first.order, kind=first.kind)
    assert not actions(1, given)
    assert only(actions(2, given), do.PassOn).order != first.order
