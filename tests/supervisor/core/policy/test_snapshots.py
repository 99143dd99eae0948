"""When snapshots are distrusted or flushed, and what the alerts say about them."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.protocol.control import Order, OrderKind
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.formats.snapshots.report import SNAPSHOTS, Mode, SnapshotReport
from ciuic.messages import Message, code_of
from ciuic.states import ControlPhase, JobState, RunState
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.goodput import lost_time
from ciuic.supervisor.core.model.observation import CheckpointReading, NodeSeen, Observation, QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.snapshots import distrust, retry_steps
from ciuic.supervisor.core.model.status import step_of
from ciuic.supervisor.core.policy.flush import PATIENCE_S
from ciuic.supervisor.core.policy.observed_events import new_events
from ciuic.supervisor.core.policy.rollback import stop_or_go
from tests.supervisor.core.make import NOW, bare, control, failure, history, node, seen, worker
from tests.supervisor.core.policy.test_decide import CONFIG, act, names, only
from tests.supervisor.core.world import small_config

MEMBERS = ("n0", "n1")
CHECKPOINT = CheckpointReading(step=50, attempt=1, generation=1, path="x")
SAVED = ev.CheckpointSeen(step=50, attempt=1, generation=1)
BUG = failure(step=57)
KILL = failure(step=57, cause="signal", signature="")
LOSS = failure(step=57, verdict="node-lost", cause="node-failure", signature="")
HANG = failure(step=57, verdict="hung", cause="hang", signature="hang|forward|rank 1")
NAN = failure(step=57, cause="nan", signature="nan|x")
FLUSH = Order(id="flush-g0001", kind=OrderKind.FLUSH)
NO_WAIT = small_config(supervisor={"in_place_limit": 20, "backoff_s": 0.0, "max_failures": 20})


def health(step: int = 57, **report) -> dict:
    return {SNAPSHOTS: SnapshotReport(step=step, **report).encode()}


def holder(number: int, *, done: bool = False, silent_s: float = 0.4, **report) -> NodeSeen:
    found = bare(number, health=health(**report), orders_done=(FLUSH.id,) if done else ())
    return replace(found, silent_s=silent_s)


def look(*nodes: NodeSeen, generation: int = 1, orders: tuple[Order, ...] = (), **changes) -> Observation:
    told = control(generation=generation, phase=ControlPhase.GO, members=MEMBERS, orders=orders)
    values = {"generation": generation, "control": told, "checkpoint": CHECKPOINT, **changes}
    return seen(*(nodes or (holder(0), holder(1))), **values)


def story(first: ev.Judged, *more: tuple[str | None, int, ev.Judged]) -> list[ev.Body]:
    """Each later generation has a tier (None: it recorded no resume), its first step and its failure."""
    bodies: list[ev.Body] = [SAVED, first]
    for number, (tier, step, failed) in enumerate(more, start=2):
        bodies.append(ev.GenerationIntended(attempt=1, generation=number, members=MEMBERS, reason="again"))
        if tier is not None:
            bodies.append(ev.GenerationResumed(attempt=1, generation=number, step=step, tier=tier))
        bodies.append(replace(failed, generation=number))
    return bodies


def alert_of(actions) -> str:
    return only(actions, do.Tell).alert.text["en"]


AT_LOAD = {"step": 0, "limits": {"phase": "load"}}
SPIKE = failure(step=52, verdict="diverged", cause="loss-spike")
FROZEN = replace(HANG, signature="", limits={"os_state": "T"})
LOADING = {"step": 0, "limits": {"loading": 57}}
EARLY_KILL = replace(KILL, step=53)
AFTER_SNAPSHOT = story(EARLY_KILL, ("memory", 52, BUG), ("memory", 56, BUG))
FLUSHED = replace(SAVED, step=57, generation=3, flushed=True)
DISTRUST = {
    "a first error": (story(BUG), ""),
    "NaN without a sample window": (story(NAN), "after_divergence"),
    "a loss spike": (story(SPIKE), "after_divergence"),
    "NaN, then a kill before the resume": (story(NAN, (None, 0, KILL)), "after_divergence"),
    "NaN, then a kill after the resume": (story(NAN, ("disk", 50, KILL)), ""),
    "the same error again": (story(BUG, ("memory", 56, BUG)), ""),
    "the same error before the first step": (story(BUG, ("memory", 57, BUG)), ""),
    "another error before the first step": (story(HANG, ("memory", 57, BUG)), ""),
    "the same error across a kill": (story(BUG, ("memory", 55, KILL), ("memory", 56, BUG)), ""),
    "an error that began after a snapshot": (AFTER_SNAPSHOT, "repeated"),
    "the same, from a peer": (story(EARLY_KILL, ("peer", 52, BUG), ("peer", 56, BUG)), "repeated"),
    "the same, but that resume was verified": (
        [*AFTER_SNAPSHOT, ResumeChecked(attempt=1, generation=2, step=52)],
        "",
    ),
    "the same, but the program has saved since": (
        [*AFTER_SNAPSHOT, replace(SAVED, step=55, generation=2)],
        "",
    ),
    "the same, and the snapshot is flushed": ([*AFTER_SNAPSHOT, FLUSHED], "repeated"),
    "an error while a script loads": (
        story(KILL, (None, 0, replace(BUG, **LOADING))),
        "snapshot_program.failed_to_load",
    ),
    "a kill while a script loads": (story(KILL, (None, 0, replace(KILL, **LOADING))), ""),
    "the same error from disk": (story(BUG, ("disk", 50, BUG)), ""),
    "the same error at a later step": (story(BUG, ("memory", 57, replace(BUG, step=58))), ""),
    "another error at the same step": (story(BUG, ("memory", 56, replace(BUG, signature="other"))), ""),
    "a hang again, in another phase": (story(HANG, ("memory", 56, replace(HANG, signature=""))), ""),
    "an error before the first step": (story(KILL, ("memory", 57, BUG)), "no_step"),
    "a hang in the restore": (story(KILL, ("memory", 57, replace(HANG, signature="", **AT_LOAD))), "no_step"),
    "kills at the same step": (story(KILL, ("memory", 57, KILL)), ""),
    "a kill in the restore": (story(BUG, ("memory", 57, replace(KILL, **AT_LOAD))), ""),
    "a node lost in the restore": (story(LOSS, ("peer", 57, replace(LOSS, **AT_LOAD))), ""),
    "frozen twice at the same step": (story(FROZEN, ("memory", 57, FROZEN)), ""),
    "frozen, then hung at the same step": (story(FROZEN, ("memory", 56, HANG)), ""),
}


@pytest.mark.parametrize(("bodies", "reason"), DISTRUST.values(), ids=DISTRUST)
def test_which_failures_distrust_the_snapshots(bodies: list[ev.Body], reason: str) -> None:
    assert code_of(distrust(history(*bodies))).removeprefix("recovery.") == reason


@pytest.mark.parametrize(("xid", "trusted"), [("79", True), ("48", True), ("95", False)])
def test_only_an_uncontained_gpu_error_distrusts_them(xid: str, *, trusted: bool) -> None:
    observation = seen(node(0), node(1, gpu_faults=(GpuFault(gpu=0, kind=FaultKind.XID, detail=xid),)))
    judged = judgement(observation, judge(observation, history(), CONFIG, NOW))
    assert judged.cause == "gpu-hardware"
    assert (distrust(history(judged)) == "") is trusted


def test_a_kill_while_the_loss_diverges_resumes_from_disk() -> None:
    noticed = ev.Noticed(**vars(replace(SPIKE, verdict="diverging", cause="nan")))
    assert code_of(distrust(history(noticed, KILL))) == "recovery.after_divergence"
    assert not distrust(history(noticed, ev.NoticeOver(cause="nan", reason="", step=55), KILL))


def test_a_spike_that_was_only_alerted_costs_no_snapshot() -> None:
    assert not distrust(history(ev.Noticed(**vars(replace(SPIKE, verdict="diverging"))), KILL))


def test_the_order_of_a_generation_does_not_change_with_its_own_fate() -> None:
    past = history(*story(NAN, ("disk", 50, replace(KILL, step=55)), ("memory", 55, replace(BUG, step=55))))
    assert [bool(distrust(past, (1, number))) for number in (1, 2, 3, 4)] == [False, True, False, True]


def written(generation: int, **changes) -> Observation:
    return look(generation=generation, checkpoint=replace(CHECKPOINT, step=57, flushed=True), **changes)


def test_the_programs_own_error_stops_the_run_after_one_retry_and_a_flush() -> None:
    past = history(*story(BUG, ("memory", 55, BUG)))
    assert names(act(past, look(generation=2), NO_WAIT)) == ["Flush", "Wait"]
    assert only(act(past, written(2), NO_WAIT), do.SetState).state is RunState.FAILED


@pytest.mark.parametrize(
    ("changes", "tries"),
    [
        ({"cause": "gpu-oom"}, 2),
        ({"cause": "gpu-error", "entry": "cuda-device-assert"}, 2),
        ({"cause": "hang", "verdict": "hung"}, 3),
        ({"cause": "host-oom"}, 3),
        ({"cause": "signal"}, 3),
        *(({"cause": cause, "signature": ""}, 20) for cause in ("gpu-error", "comm-timeout", "filesystem")),
    ],
    ids=str,
)
def test_what_a_machine_may_cause_keeps_its_retries_and_none_is_from_disk(changes: dict, tries: int) -> None:
    failed = replace(BUG, **changes)
    for count in range(1, tries + 1):
        past = history(*story(failed, *[("memory", 57, failed)] * (count - 1)))
        assert not distrust(past)
        assert (stop_or_go(past, past.failures[-1].verdict, NO_WAIT) is not None) == (count == tries)


def test_a_doubtful_snapshot_is_written_before_the_retry_from_disk() -> None:
    past = history(*AFTER_SNAPSHOT)
    actions = act(past, look(generation=3), NO_WAIT)
    assert names(actions) == ["Tell", "SetState", "Flush", "Wait"]
    assert Message("recovery.repeated", step=57) in alert_of(actions)
    assert only(act(past, written(3), NO_WAIT), do.Prepare).generation == 4
    assert retry_steps(past, (1, 4)) == (57, 52)

    resumed = ev.AttemptIntended(attempt=2, tag="t", reason=Message("request.resumed_by", by="li"))
    assert retry_steps(history(*AFTER_SNAPSHOT, ENDED, resumed), (2, 1))[1] == 0


def test_a_run_stops_and_says_so_if_only_its_resumes_fail() -> None:
    past = history(*story(KILL, ("memory", 57, BUG), ("disk", 50, replace(BUG, step=50))))
    assert "every resume fails before its first step" in alert_of(act(past, written(3), NO_WAIT))
    further = history(*story(KILL, ("memory", 57, BUG), ("disk", 50, replace(BUG, step=53))))
    assert "Prepare" in names(act(further, written(3), NO_WAIT))


@pytest.mark.parametrize(
    ("bodies", "step"),
    [(story(BUG), 57), (story(KILL), 0), (story(LOSS), 0), (story(KILL, ("memory", 50, KILL)), 57)],
)
def test_a_restart_is_told_the_step_of_a_failure_that_may_recur(bodies: list[ev.Body], step: int) -> None:
    assert retry_steps(history(*bodies), (1, 9))[0] == step


def test_a_refused_snapshot_is_tried_from_disk_too() -> None:
    refused = failure(verdict="refused", cause="checkpoint", step=0)
    assert "Prepare" in names(act(history(*story(KILL, ("memory", 57, refused))), written(2), NO_WAIT))


def test_the_resume_event_gives_the_reason_for_the_order() -> None:
    past = history(*story(NAN), ev.GenerationIntended(attempt=1, generation=2, members=MEMBERS, reason=""))
    found = look(generation=2, resume_step=50, resume_tier="disk", resume_fallback="ordered")
    found = replace(found, control=replace(found.control, disk_only=True))
    event = only(new_events(past, found), ev.GenerationResumed)
    assert (event.tier, code_of(event.fallback)) == ("disk", "recovery.after_divergence")


def test_the_failure_alert_and_the_open_fault_count_from_the_snapshot() -> None:
    past, found = history(*story(KILL)), look(holder(0, step=56), holder(1, step=56))
    text = alert_of(act(past, found))
    assert "snapshot in memory (about step 56) or, failing that, from the checkpoint of step 50" in text
    assert "about 1 step to repeat" in text
    assert lost_time(past, found, NOW).open_fault.fault.repeated_steps == 1
    assert step_of(past, found) == 56


@pytest.mark.parametrize(
    ("failed", "found"),
    [
        (KILL, look(holder(0), holder(1, step=-1, mode=Mode.OFF))),
        (KILL, look(holder(0, step=50), holder(1, step=50))),
        (KILL, look(bare(0), bare(1))),
        (KILL, look(job=QueueReading(state=JobState.ENDED_FAILED))),
        (LOSS, look(holder(0), holder(1, mode=Mode.LOCAL, silent_s=99), holder(2, step=-1))),
        (NAN, look()),
    ],
    ids=["off", "not newer", "old agents", "job over", "lost and not replicated", "distrusted"],
)
def test_the_failure_alert_promises_no_snapshot_that_cannot_be_used(failed, found) -> None:
    alerts = [item.alert for item in act(history(*story(failed)), found) if isinstance(item, do.Tell)]
    assert "), from the checkpoint of step 50" in alerts[-1].text["en"]
    assert "about 7 steps to repeat" in alerts[-1].text["en"]


def test_a_lost_node_failed_at_the_step_that_the_others_reached() -> None:
    found = seen(node(0, worker(0, step=57)), node(1, worker(1, step=52), alive=False))
    assert judge(found, history(), CONFIG, NOW).step == 57


def survivor(**changes) -> Observation:
    """n1 is lost, and there is no spare."""
    own = {key: changes.pop(key) for key in ("done", "silent_s", "step") if key in changes}
    return look(holder(0, **own), holder(1, silent_s=99), **changes)


def test_the_job_is_flushed_before_it_is_ended_for_a_new_attempt() -> None:
    past = history(*story(LOSS))
    first = act(past, survivor())
    assert names(first) == ["Tell", "SetState", "Flush", "Wait"]
    assert only(first, do.Flush).order == FLUSH.id
    assert "(about step 57), which is written to disk first" in alert_of(first)

    def last(**changes) -> str:
        return names(act(past, survivor(orders=(FLUSH,), **changes), now=NOW + 10 * PATIENCE_S))[-1]

    assert last(flush_idle_s=PATIENCE_S - 1) == "Wait"
    assert last(flush_idle_s=PATIENCE_S) == "Cancel"
    assert last(silent_s=30) == "Wait", "writing may hold up the heartbeat"
    assert last(done=True) == "Cancel"
    assert last(done=True, lag_s=3.0, flush_idle_s=1.0) == "Wait", "the manifest may show late"
    assert last(checkpoint=replace(CHECKPOINT, step=57, flushed=True)) == "Cancel"


def test_a_run_that_stops_is_flushed_and_its_alert_names_that_checkpoint() -> None:
    past = history(*story(BUG, ("disk", 50, BUG)))
    assert names(act(past, look(generation=2))) == ["Flush", "Wait"]
    flushed = replace(CHECKPOINT, step=57, generation=2, flushed=True)
    actions = act(past, look(generation=2, checkpoint=flushed))
    assert only(actions, do.SetState).state is RunState.FAILED
    assert "newest checkpoint: step 57" in alert_of(actions)


def asking(kind: RequestKind) -> tuple[Request, ...]:
    return (Request(id="1", kind=kind, by="li"),)


SAVING = control(phase=ControlPhase.SAVE, members=MEMBERS)


def test_a_pause_flushes_if_the_workers_cannot_save() -> None:
    pause = asking(RequestKind.PAUSE)
    assert names(act(history(*story(KILL)), look(requests=pause))) == ["SaveAndLeave"]
    assert names(act(history(*story(KILL)), look(requests=pause, control=SAVING))) == ["Flush", "Wait"]
    training = look(node(0, health=health()), node(1, health=health()), requests=pause, control=SAVING)
    assert names(act(history(SAVED), training)) == ["Wait"]


@pytest.mark.parametrize(
    ("bodies", "found"),
    [
        (story(LOSS), survivor(step=50)),
        (story(LOSS), look(bare(0), replace(bare(1), silent_s=99))),
        (story(KILL), look(requests=asking(RequestKind.CANCEL))),
        (story(NAN), look()),
        (story(NAN), look(requests=asking(RequestKind.PAUSE))),
    ],
    ids=["not newer", "old agents", "cancel", "NaN", "NaN and pause"],
)
def test_what_is_not_flushed(bodies: list[ev.Body], found: Observation) -> None:
    actions = act(history(*bodies), found, small_config(supervisor={"in_place_limit": 0}))
    assert "Flush" not in names(actions)
    assert "Cancel" in names(actions)


def test_an_observed_run_is_reported_without_waiting_for_a_flush() -> None:
    config = small_config(supervisor={"observe_only": True})
    actions = act(history(*story(BUG, ("disk", 50, BUG))), look(generation=2), config)
    assert only(actions, do.Tell).alert.severity == "critical"


def test_a_flushed_checkpoint_resets_neither_the_budget_nor_the_incident() -> None:
    told = only(act(history(*story(BUG)), look()), do.Tell).alert
    recovered = ev.Recovered(
        attempt=1, generation=2, step=58, failed_attempt=1, failed_generation=1,
        detect_s=0, restart_s=0, repeated_steps=0,
    )  # fmt: skip
    before = (*story(BUG), told, recovered)
    for flushed in (True, False):
        found = look(checkpoint=replace(CHECKPOINT, step=60, flushed=flushed))
        after = history(*before, only(new_events(history(*before), found), ev.CheckpointSeen))
        assert after.saved_step == 60
        assert (len(after.failures), len(after.incident_keys)) == (flushed, flushed)


@pytest.mark.parametrize("written", [True, False])
def test_the_next_attempt_says_that_the_flush_failed(*, written: bool) -> None:
    flushed = [replace(SAVED, step=57, flushed=True)] if written else []
    past = history(
        *story(LOSS),
        ev.FlushOrdered(attempt=1),
        *flushed,
        ev.AttemptEnded(attempt=1, job_state="ended-cancelled", reason=""),
        ev.AttemptIntended(attempt=2, tag="t", reason=""),
    )
    found = seen(
        bare(0, attempt=2, health=health(-1)),
        attempt=2,
        control=control(attempt=2),
        checkpoint=replace(CHECKPOINT, step=past.saved_step),
        resume_step=past.saved_step,
    )
    event = only(new_events(past, found), ev.GenerationResumed)
    assert code_of(event.fallback) == ("" if written else "recovery.not_flushed")


def test_switching_off_raises_one_alert_for_all_nodes_and_generations() -> None:
    off = health(-1, mode=Mode.OFF, reason="they need 9 GB")
    found = seen(node(0, health=off), node(1, health=off))
    alert = only(act(history(), found), do.Tell).alert
    assert alert.severity == "warning"
    assert "off on node n0, n1: they need 9 GB" in alert.full_text["en"]
    recovered = ev.Recovered(
        attempt=1, generation=1, step=9, failed_attempt=1, failed_generation=1,
        detect_s=0, restart_s=0, repeated_steps=0,
    )  # fmt: skip
    later = act(history(alert, recovered), found)
    assert [item.alert.key for item in later if isinstance(item, do.Tell)] == ["recovered:1.1"]
    assert not act(history(alert), seen(node(0, health=health(-1)), node(1, health=health(-1))))
    again = act(history(alert), seen(node(0, health=health()), node(1, health=health())))
    assert only(again, do.Tell).alert.ends == alert.key
    assert not act(history(), seen(node(0, health=health(mode=Mode.LOCAL)), node(1, health=health())))


NOT_WRITTEN = Message("snapshot_server.flush_failed", reason="no node has rank 1")
ENDED = ev.AttemptEnded(attempt=1, job_state="ended-failed", reason="")


def flush_news(past, found: Observation) -> list[ev.Body]:
    return [body for body in new_events(past, found) if isinstance(body, ev.FlushFailed)]


@pytest.mark.parametrize("ordered", [[ev.FlushOrdered(attempt=1)], []], ids=["ordered", "agents left"])
def test_a_failed_flush_is_journaled_once_and_explains_the_next_resume(ordered: list[ev.Body]) -> None:
    before, found = (*story(LOSS), *ordered), survivor(flush_results={1: NOT_WRITTEN})
    [failed] = flush_news(history(*before), found)
    assert (failed.attempt, failed.reason) == (1, NOT_WRITTEN)
    past = history(*before, failed, ENDED, ev.AttemptIntended(attempt=2, tag="t", reason=""))
    assert not flush_news(past, found)
    found = seen(
        bare(0, attempt=2, health=health(-1)),
        attempt=2,
        control=control(attempt=2),
        checkpoint=CHECKPOINT,
        resume_step=50,
    )
    assert not flush_news(past, found)
    assert only(new_events(past, found), ev.GenerationResumed).fallback == NOT_WRITTEN


def test_a_flush_whose_agents_are_killed_is_journaled_as_unconfirmed() -> None:
    before = (*story(LOSS), ev.FlushOrdered(attempt=1))
    assert not flush_news(history(*before), look())
    past = history(*before, ENDED)
    [failed] = flush_news(past, look())
    assert code_of(failed.reason) == "recovery.flush_unanswered"
    assert not flush_news(history(*before, ENDED, failed), look())
    assert not flush_news(past, look(flush_results={1: ""}))
    assert not flush_news(past, look(checkpoint=replace(CHECKPOINT, step=57, flushed=True)))
    assert not flush_news(history(*story(LOSS), ENDED), look()), "none was ordered"


def test_a_lack_of_memory_for_replicas_raises_one_warning_with_the_largest_need() -> None:
    def local(needed: float) -> dict:
        why = Message("snapshot_server.no_room", node="n", needed=needed, available=1, advice="")
        return health(mode=Mode.LOCAL, reason=Message("snapshot_server.no_replica", node="n", reason=why))

    found = seen(node(0, health=local(7)), node(1, health=local(9)))
    alert = only(act(history(), found), do.Tell).alert
    assert alert.severity == "warning"
    assert "estimated 9 GB" in alert.text["en"]
    assert "not replicated to" not in alert.text["en"]
    assert alert.text["zh"].count("未复制") == 1
    assert not act(history(alert), found)


@pytest.mark.parametrize(("code", "alerts"), [("exited", []), ("keeps_exiting", ["Tell"])])
def test_a_server_that_is_replaced_at_once_raises_no_alert(code: str, alerts: list[str]) -> None:
    off = health(-1, mode=Mode.OFF, reason=Message(f"snapshot_server.{code}", reason="killed", seconds=8))
    assert names(act(history(), seen(node(0, health=off), node(1, health=health())))) == alerts
