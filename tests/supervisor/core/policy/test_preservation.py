"""The supervisor never lets the newest good snapshot go unwritten, and says what is lost if it does go."""

from dataclasses import replace
from itertools import product

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.requests import RequestKind
from ciuic.formats.snapshots.preservation import Ending, SnapshotDisposition, fate
from ciuic.states import ControlPhase, JobState, RunState
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import CheckpointNote, QueueReading, ResumeFacts
from ciuic.supervisor.core.model.snapshots import distrust
from ciuic.supervisor.core.policy.observed_events import new_events
from tests.supervisor.core.make import control, history, node, worker
from tests.supervisor.core.policy.test_decide import act, names, only
from tests.supervisor.core.policy.test_snapshots import (
    BUG,
    CHECKPOINT,
    FLUSH,
    HANG,
    KILL,
    LOADING,
    LOSS,
    MEMBERS,
    NAN,
    NO_WAIT,
    NOT_WRITTEN,
    SAVED,
    SAVING,
    alert_of,
    asking,
    health,
    holder,
    look,
    story,
    written,
)
from tests.supervisor.core.world import small_config

WRITE = replace(BUG, cause="checkpoint", entry="checkpoint-write-failed", signature="write")
FAILURES = (KILL, replace(KILL, step=53), BUG, HANG, LOSS, WRITE, replace(BUG, **LOADING), NAN)
RESTARTS = [
    (tier, step, failed) for tier, step in ((None, 0), ("memory", 52), ("memory", 57)) for failed in FAILURES
]
STORIES = [
    story(first, *more)
    for first in FAILURES[1:3]
    for count in (0, 1, 2)
    for more in product(RESTARTS, repeat=count)
]
CONFIGS = (NO_WAIT, small_config(supervisor={"in_place_limit": 0, "max_failures": 2}))


def test_only_a_cancel_discards_a_snapshot_of_value():
    fates = {
        (ending, *facts): fate(ending, unsaved=facts[0], corrupt=facts[1])
        for ending in Ending
        for facts in product((True, False), repeat=2)
    }
    assert {key for key, found in fates.items() if found is SnapshotDisposition.WRITE} == {
        (Ending.INTERRUPTED, True, False)
    }
    assert {key for key, found in fates.items() if found is SnapshotDisposition.DISCARD} == {
        (Ending.CANCELLED, True, False)
    }


@pytest.mark.parametrize("wish", ["none", "pause", "stopped", "lost checkpoint"])
def test_whatever_has_happened_a_flush_precedes_every_action_that_drops_the_snapshot(wish):
    flushes = 0
    for bodies, config in product(STORIES, CONFIGS):
        stopped = [ev.StateChanged(state=RunState.FAILED, reason="")] * (wish == "stopped")
        past = history(*bodies, *stopped)
        generation = past.at[1]
        found = look(generation=generation)
        if wish == "pause":
            told = control(generation=generation, phase=ControlPhase.SAVE, members=MEMBERS)
            found = replace(found, control=told, requests=asking(RequestKind.PAUSE))
        if wish == "lost checkpoint":
            found = replace(found, resume=ResumeFacts(lost=CheckpointNote(path="x")))
        actions = act(past, found, config)
        drops = any(
            isinstance(item, do.Cancel)
            or (isinstance(item, do.SetState) and item.state.final)
            or (isinstance(item, do.Prepare) and distrust(past))
            for item in actions
        )
        diverged = any(getattr(body, "cause", "") == "nan" for body in since_last_resume(bodies))
        assert not (drops and not diverged), bodies
        assert not ("Flush" in names(actions) and diverged), bodies
        flushes += "Flush" in names(actions)
    assert flushes > len(STORIES) / 2


def since_last_resume(bodies):
    resumes = [number for number, body in enumerate(bodies) if isinstance(body, ev.GenerationResumed)]
    return bodies[max(resumes, default=0) :]


def test_the_checkpoint_of_an_earlier_training_does_not_prevent_a_flush():
    earlier = replace(CHECKPOINT, step=500, training="first")
    past = history(*story(BUG, ("memory", 55, BUG)))
    assert names(act(past, look(generation=2, checkpoint=earlier))) == ["Flush", "Wait"]


@pytest.mark.parametrize(("snapshot", "action"), [(57, "Flush"), (-1, "Wait")])
def test_a_pause_does_not_wait_for_stalled_workers_if_a_snapshot_can_stand_in(snapshot, action):
    stalled = [
        node(
            rank,
            worker(rank, step=57, idle_s=10, inactive_s=10.0),
            health=health(snapshot),
            usual={"forward": 0.1},
        )
        for rank in (0, 1)
    ]
    found = look(
        *stalled,
        requests=asking(RequestKind.PAUSE),
        control=SAVING,
        watched_s=200,
        usual={"forward": 0.1},
        resume_step=0,
    )
    assert action in names(act(history(SAVED), found, small_config(monitor={"hang_grace_s": 600.0})))


STOPPED = story(BUG, ("memory", 55, BUG))
ORDERS = (replace(FLUSH, id="flush-g0002"),)


def after_flush(**changes):
    nodes = [
        replace(item, beat=replace(item.beat, orders_done=(ORDERS[0].id,))) for item in map(holder, (0, 1))
    ]
    return look(*nodes, generation=2, orders=ORDERS, **changes)


def test_the_final_alert_says_what_is_lost():
    actions = act(history(*STOPPED), after_flush(flush_results={1: NOT_WRITTEN}))
    assert f"7 steps of training are lost, up to step 57: {NOT_WRITTEN}" in alert_of(actions)
    assert "7 steps of training are lost" in only(actions, do.SetState).reason
    assert "lost" not in alert_of(act(history(*STOPPED), written(2)))
    assert "lost" not in alert_of(act(history(*STOPPED), after_flush(flush_results={1: ""}))), (
        "it was incomplete"
    )


@pytest.mark.parametrize("requests", [asking(RequestKind.CANCEL), ()], ids=["ciuic cancel", "scancel"])
def test_a_cancel_says_what_it_discards(requests):
    ours = [ev.CancelIntended(attempt=1, reason="")] * bool(requests)
    over = {"requests": requests, "job": QueueReading(state=JobState.ENDED_CANCELLED)}
    reason = only(act(history(SAVED, *ours), look(**over)), do.SetState).reason
    assert "the snapshot of step 57 was discarded, with 7 steps" in reason
    assert "discarded" not in only(act(history(SAVED, *ours), written(1, **over)), do.SetState).reason


def test_a_full_disk_holds_the_job_with_one_alert_and_the_run_goes_on_once_there_is_room():
    bodies = story(WRITE, ("memory", 57, WRITE))
    full = look(
        holder(0, full_folder="/out", needed_bytes=12 * 10**9), holder(1), generation=2, orders=ORDERS
    )
    actions = act(history(*bodies), full)
    assert names(actions) == ["Tell", "Wait"]
    alert = only(actions, do.Tell).alert
    assert alert.severity == "critical"
    assert "/out has no room for the newest snapshot (step 57), which needs 12.0 GB" in alert.text["en"]
    assert "for up to 30" in alert.text["en"]
    assert "/out has no room" in only(new_events(history(*bodies), full), ev.FlushFailed).reason
    assert names(act(history(*bodies, alert), full)) == ["Wait"]

    assert "Prepare" in names(act(history(*bodies, alert), written(2, flush_results={1: ""}), NO_WAIT))
    assert (
        only(act(history(*bodies), written(2, flush_results={1: ""})), do.SetState).state is RunState.FAILED
    )
    given_up = act(history(*bodies, alert), after_flush(flush_results={1: NOT_WRITTEN}))
    assert only(given_up, do.SetState).state is RunState.FAILED
