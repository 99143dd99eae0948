"""An outside service that is down is retried for an hour, whatever a try takes."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.outage import ENTRIES, OUTAGE_S
from ciuic.formats.journal.replay import fold
from ciuic.states import RunState
from ciuic.supervisor.core.detect.causes import End, explain
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.warm import why_cold
from ciuic.supervisor.core.policy.nodes.node_exclusion import suspects
from ciuic.supervisor.diagnose.catalogue import load
from tests.supervisor.core.make import NOW, events, failure, history
from tests.supervisor.core.policy.test_decide import act, names, only
from tests.supervisor.core.policy.test_snapshots import MEMBERS, SAVED, alert_of, holder, look
from tests.supervisor.core.world import small_config

CONFIG = small_config(supervisor={"backoff_s": 1.0, "backoff_max_s": 600.0, "max_failures": 8})
RAISED = {"exception_type": "HTTPError", "exception_text": "503 Server Error: Service Unavailable for url"}
FOUND = explain(End(rank=1, node="n1", code=1, step=57, phase="data", recorded=True, **RAISED))
DOWN = failure(step=57, cause=FOUND.cause, signature=FOUND.signature, entry=FOUND.entry)


class Timeline:
    """A run whose starts are warm, and whose newest snapshot is on disk."""

    def __init__(self) -> None:
        self.past, self.now, self.generation = history(SAVED), NOW, 1

    def add(self, body: ev.Body) -> None:
        self.past = fold(events(body, at=self.now - 1), self.past)

    def answer(self, saved: int = 50) -> tuple[do.Action, ...]:
        nodes = (holder(0, step=saved), holder(1, step=saved))
        return act(self.past, look(*nodes, generation=self.generation), CONFIG, self.now)

    def fail(self, failed: ev.Judged = DOWN, try_s: float = 5.0) -> bool:
        """Whether the run is restarted in its job. The clock advances over the delay and the next try."""
        self.add(replace(failed, generation=self.generation))
        while isinstance(last := self.answer()[-1], do.Wait):
            self.now = last.until
        if not isinstance(last, do.Prepare):
            return False
        self.generation += 1
        at = {"attempt": 1, "generation": self.generation, "members": MEMBERS}
        self.add(ev.GenerationIntended(**at, reason="again"))
        self.cold = why_cold(self.past, self.past.at)
        self.add(ev.GenerationWent(**at, master="n0", port=1, warm=not self.cold))
        self.now += try_s
        return True


@pytest.mark.parametrize("try_s", [1.0, 60.0, 1500.0])
def test_the_run_is_restarted_warm_for_an_hour_and_then_stops(try_s):
    run = Timeline()
    while run.fail(try_s=try_s):
        assert not run.cold
        assert run.now < NOW + OUTAGE_S + try_s + 1
    assert run.now >= NOW + OUTAGE_S
    stop = only(run.answer(), do.SetState)
    assert stop.state is RunState.FAILED
    assert "an outside service has been failing for" in stop.reason
    assert not suspects(run.past, CONFIG, run.now)


def test_the_alert_says_so_and_the_snapshot_is_written_before_any_wait():
    run = Timeline()
    run.add(DOWN)
    assert "retried for 60 minutes" in alert_of(run.answer(57))
    assert "Prepare" in names(run.answer(57))
    run = Timeline()
    assert run.fail()
    run.add(replace(DOWN, generation=2))
    assert "Flush" in names(run.answer(57))


def test_a_new_step_begins_a_new_hour():
    run = Timeline()
    assert all(run.fail(replace(DOWN, step=step), try_s=OUTAGE_S) for step in range(57, 77))


def test_without_steps_failures_that_are_hours_apart_get_their_tries():
    run, unknown = Timeline(), replace(DOWN, step=0, limits={"step_known": False})
    assert [run.fail(unknown, try_s=OUTAGE_S) for _ in range(8)] == [True] * 7 + [False]


def test_an_outage_leaves_the_budget_and_the_delay_of_other_failures():
    run = Timeline()
    assert all(run.fail() for _ in range(10))
    before = run.now
    assert run.fail(failure(step=60, cause="signal", signature=""), try_s=0)
    assert run.now == before


def test_the_entries_are_network_failures_of_the_catalogue():
    assert {load().named(name).cause for name in ENTRIES} == {"network"}
