"""The supervisor's side of `ciuic.formats.snapshots.preservation`: it orders the flush, waits for it, and reports a loss."""

from collections.abc import Iterator

from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.memory import EARLY
from ciuic.formats.snapshots.preservation import Ending, SnapshotDisposition, fate
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import Message
from ciuic.states import JobState
from ciuic.supervisor.core.detect.memory import threatened
from ciuic.supervisor.core.messages.truncate import duration
from ciuic.supervisor.core.model.actions import Action, Flush, PassOn, Wait
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.snapshots import (
    awaited_room,
    corruption,
    holders,
    step_on_disk,
    unsaved_step,
)
from ciuic.supervisor.core.policy.case import DecisionInput

PATIENCE_S = 60.0  # without a byte written; the final fsync on a busy file system takes a while


def flush_first(case: DecisionInput, ending: Ending = Ending.INTERRUPTED) -> tuple[Action, ...]:
    """What comes before the ending; () when nothing does (any more). The order in control.json is the only state."""
    observation, control, newest = case.observation, case.observation.control, case.newest
    if control is None or newest is None or newest.cancel is not None or case.config.supervisor.observe_only:
        return ()
    if not case.seen or case.job_state not in {JobState.RUNNING, JobState.UNKNOWN}:
        return ()
    if (
        fate(ending, unsaved=_may_be_unsaved(case), corrupt=bool(corruption(case.history)))
        is not SnapshotDisposition.WRITE
    ):
        return ()
    order, live = f"flush-g{control.generation:04d}", holders(case.history, observation)
    agents = [(seen, beat) for seen, beat in observation.agents if seen.node in live]
    if not any(item.id == order for item in control.orders):
        if not any(case.is_fresh(seen) for seen, _ in agents):
            return ()
        flush = Flush(attempt=control.attempt, order=order, reason=Message("recovery.flush_reason"))
        return (flush, _wait(case, PATIENCE_S))
    # The flush itself may hold up a member's heartbeat.
    members = frozenset(observation.members)
    busy = any(
        order not in beat.orders_done and (case.is_fresh(seen) or seen.node in members)
        for seen, beat in agents
    )
    left_s = (PATIENCE_S if busy else 0.0) + observation.lag_s - observation.flush_idle_s
    return (_wait(case, left_s),) if left_s > 0 else ()


def write_early(case: DecisionInput) -> tuple[Action, ...]:
    """Just before a node's memory runs out: the snapshot, or else a save, while training continues."""
    observation, control = case.observation, case.observation.control
    writes = max((item["writes"] for item in threatened(observation).values()), default=0)
    order = f"{EARLY}g{observation.generation:04d}-{writes}"
    if not writes or not case.seen or control is None or any(item.id == order for item in control.orders):
        return ()
    reports = [observation.snapshots.get(node) for node in observation.members]
    held = all(item and item.mode is not Mode.OFF and item.step >= 0 for item in reports)
    kind = OrderKind.FLUSH if held else OrderKind.CHECKPOINT
    return (PassOn(attempt=control.attempt, order=order, kind=kind, reason=Message("host_memory.write")),)


def _may_be_unsaved(case: DecisionInput) -> bool:
    """A script's newest checkpoint may be that of an earlier training, whose steps say nothing."""
    observation, saved = case.observation, case.observation.checkpoint
    if saved is None or not saved.training:
        return unsaved_step(case.history, observation) is not None
    return any(observation.snapshots[node].step >= 0 for node in holders(case.history, observation))


def _wait(case: DecisionInput, seconds: float) -> Wait:
    reason = awaited_room(case.history, case.observation) or Message("recovery.flush")
    return Wait(until=case.now + seconds, reason=reason)


def no_room(case: DecisionInput) -> Iterator[Condition]:
    """The job is held until its newest snapshot fits on the disk, also for a flush that the agents have begun."""
    if case.seen and (problem := awaited_room(case.history, case.observation)):
        wait = duration(case.config.checkpoint.disk_full_wait_s)
        yield Condition(
            kind="no_room",
            reason=problem,
            advice=Message("recovery.no_room_advice", time=wait, run=case.history.run),
            severity="critical",
            key=_room_key(case),
            title=Message("recovery.no_room_title"),
        )


def _room_key(case: DecisionInput) -> str:
    return "no-room:{}.{}".format(*case.history.at)


def room_was_made(case: DecisionInput) -> bool:
    """Whether this generation's flush has waited for room, and has found it."""
    waited = _room_key(case) in case.history.open_keys
    return waited and case.observation.flush_results.get(case.observation.attempt) == ""


def lost_work(case: DecisionInput, ending: Ending = Ending.INTERRUPTED) -> str:
    """For the message that ends a run: the work that the ending has cost; "" if there is none."""
    observation, newest = case.observation, case.newest
    if newest is None or not case.seen or case.config.supervisor.observe_only:
        return ""
    step = max((report.step for report in observation.snapshots.values()), default=0)
    saved, result = step_on_disk(observation), observation.flush_results.get(newest.number)
    outcome = fate(ending, unsaved=step > saved, corrupt=bool(corruption(case.history)))
    if outcome is SnapshotDisposition.DISCARD:
        return Message("recovery.discarded", step=step, steps=step - saved)
    if outcome is not SnapshotDisposition.WRITE or result == "":  # then no complete snapshot was newer
        return ""
    reason = result or newest.flush_failure or Message("recovery.flush_unanswered")
    return Message("recovery.lost", step=step, steps=step - saved, reason=reason)
