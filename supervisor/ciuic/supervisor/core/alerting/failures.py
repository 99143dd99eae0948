"""Alerts about failures, recoveries and the end of a run."""

import shlex
from dataclasses import dataclass
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import AlertQueued, EvidenceKept, Judged, Recovered
from ciuic.formats.journal.history import History
from ciuic.formats.journal.outage import OUTAGE_S, is_outage
from ciuic.formats.layout import AttemptDir, RunDir
from ciuic.messages import Message, join
from ciuic.messages.compose import aside, without
from ciuic.states import Cause, RunState, VerdictKind
from ciuic.supervisor.core.alerting.alert import advice, build_alert, verifiable
from ciuic.supervisor.core.detect.causes import telling
from ciuic.supervisor.core.detect.divergence import jumped_window
from ciuic.supervisor.core.detect.evidence import order_for
from ciuic.supervisor.core.messages import failures, snapshots
from ciuic.supervisor.core.messages.batches import batch_line, way_on
from ciuic.supervisor.core.messages.checks import lasting, resume_lines
from ciuic.supervisor.core.messages.events import other_waits, summary
from ciuic.supervisor.core.messages.labels import cause_label, label
from ciuic.supervisor.core.messages.ranks import suspicion
from ciuic.supervisor.core.messages.snapshots import restart_kind
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.core.model.capabilities import Capability, presumed
from ciuic.supervisor.core.model.context import some
from ciuic.supervisor.core.model.goodput import fault_cost, seconds_lost, steps_recorded
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.supervisor.core.model.precautions import precaution
from ciuic.supervisor.core.model.replay import Answer, answer_of, blames_node, open_replay
from ciuic.supervisor.core.model.snapshots import cannot_write, distrust, resumed_by_user
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.core.model.verdict import Stop, Suspect

_PLANNED = frozenset({Cause.TIME_LIMIT, Cause.PREEMPTED, Cause.EARLY_EXIT})
# The catalogue's advice for these entries needs Slurm's accounting.
_FIXES_WITHOUT_SLURM = {
    "exit-killed": "alert.fix_killed",
    "ciuic-told-to-end": "alert.fix_signalled",
    "launcher-told-to-end": "alert.fix_signalled",
}


@dataclass(frozen=True, kw_only=True)
class Restart:
    """`snapshot`: the step of the one that the restart should find. `reduced`: that it has fewer nodes."""

    snapshot: int | None = None
    reduced: str = ""
    takes_snapshots: bool = True


_PLAIN = Restart()


def failed(
    history: History,
    config: RunConfig,
    failure: Judged,
    way: str,
    checkpoint: CheckpointReading | None,
    next_attempt: int,
    avoided: tuple[Suspect, ...] = (),
    *,
    restart: Restart = _PLAIN,
) -> AlertQueued:
    """A failure that is being answered; by nobody but its reader, where the run is only observed.

    `next_attempt`: the number of a new job, should one be needed. `avoided`: nodes of the failure that the run does
    without from now on.
    """
    way = "observe" if config.supervisor.observe_only else way
    observed, saved = way == "observe", checkpoint.step if checkpoint else 0
    origin, origin_known = _origin(history, config, checkpoint)
    if "verified" in failure.limits or (failure.verdict == VerdictKind.DIVERGED and saved > failure.step):
        last_good = failure.limits.get("verified", failure.step)
        origin, origin_known = Message("integrity.from_verified", step=last_good), False
    if (snapshot := restart.snapshot) is not None:
        code = "recovery.from_flush" if way == "attempt" else "recovery.from_snapshot"
        origin, saved = Message(code, step=snapshot, otherwise=origin), snapshot
    elif restart.takes_snapshots:
        origin = join([origin, snapshots.source("", distrust(history))])
    cost = (
        "alert.cost"
        if origin_known and failed_step(history, failure) is not None
        else "alert.cost_unreported"
    )
    lines = [
        failure.reason,
        batch_line(failure),
        _last_line(failure),
        Message(
            f"alert.action_{way}", generation=failure.generation + 1, attempt=next_attempt, origin=origin
        ),
        "" if observed else _size(restart.reduced),
        Message(cost, seconds=failure.detected_s, steps=max(0, failure.reached - saved)),
        *([] if observed else _precautions(config, failure, avoided)),
        Message("alert.intervene") if observed else _to_do(failure, way),
        location(history, config, failure),
    ]
    skipped = failure.limits["first_sample"] if answer_of(failure) == Answer.DATA else ""
    return build_alert(
        history,
        key=f"failure:{failure.cause}:{answer_of(failure)}{skipped}".removesuffix(":"),
        place=f"a{failure.attempt:04d}-g{failure.generation:04d}",
        severity="info" if failure.cause in _PLANNED else "warning",
        title=failures.title(failure),
        lines=lines,
        asks=observed,
    )


def _to_do(failure: Judged, way: str) -> str:
    if way == "replacement":
        return Message("platform.restart_node")
    if blames_node(failure):
        return Message("integrity.advice_replaced", nodes=some(failure.nodes))
    if is_outage(failure):
        return Message("alert.outage", minutes=OUTAGE_S / 60)
    return Message("alert.check_space" if cannot_write(failure) else "alert.no_action_needed")


def _fix(config: RunConfig, failure: Judged) -> str:
    code = None if executor_of(config.job).scheduler else _FIXES_WITHOUT_SLURM.get(failure.entry)
    return Message(code) if code else advice(failure)


def stopped(history: History, config: RunConfig, failure: Judged, stop: Stop, saved: str = "") -> AlertQueued:
    """The end: somebody must act. `saved` names the checkpoint that `ciuic resume` would start from."""
    refused = failure.verdict == VerdictKind.REFUSED
    title = (
        Message("alert.refused_title")
        if refused
        else Message("alert.stopped_title", cause=cause_label(failure.cause, failure.entry))
    )
    return build_alert(
        history,
        key=f"stopped:{failure.attempt}.{failure.generation}",
        place=f"a{failure.attempt:04d}-g{failure.generation:04d}",
        severity="critical",
        title=aside(title, Message("alert.only_observed") if config.supervisor.observe_only else ""),
        lines=[
            failure.reason,
            batch_line(failure),
            _last_line(failure),
            Message("alert.stopped", reason=without(stop.en, {failure.reason})),
            way_on(history, failure, "ciuic", run_arguments(history, config)),
            saved,
            Message("alert.fix", fix=_fix(config, failure)),
            Message("view.fix_checkpoint", ciuic="ciuic", run=history.run)
            if verifiable(config, failure)
            else "",
            location(history, config, failure),
        ],
    )


def stopped_before_start(history: History, config: RunConfig, reason: str) -> AlertQueued:
    """The queue will never take this job."""
    number = history.newest.number if history.newest else 0
    evidence = str(_attempt_directory(history, config, number).path)
    fix = "alert.rejected" if executor_of(config.job).scheduler else "alert.not_started"
    return build_alert(
        history,
        key=f"impossible:{number}",
        place=f"a{number:04d}",
        severity="critical",
        title=Message("alert.rejected_title"),
        lines=[one_line(reason, 800), Message(fix, path=evidence)],
    )


def _allocation_over(history: History, reason: str) -> AlertQueued:
    """The run is paused, because the user's allocation cannot take another attempt."""
    number, title = history.at[0], label("state", RunState.PAUSED)
    return build_alert(
        history,
        key=f"paused:{number}",
        place=f"a{number:04d}",
        title=title,
        lines=[reason],
    )


def recovered_key(found: Recovered) -> str:
    return f"recovered:{found.attempt}.{found.generation}"


def recovered(history: History, found: Recovered) -> AlertQueued:
    """After a failure, the first new step."""
    cost = fault_cost(found, history)
    parts = {"detect_s": cost.detect_s, "restart_s": cost.restart_s, "repeated_s": cost.repeated_s}
    lost = Message(
        "alert.time_lost_at_least" if cost.repeated_s is None else "alert.time_lost",
        lost_s=seconds_lost(cost),
        **parts,
    )
    waits = other_waits(cost.queue_s, found.suspended_s)
    failure = _failure_of(history, found)
    known = found.repeated_known and (found.repeated_steps or steps_recorded(history))
    generation = history.generation(found.attempt, found.generation)
    replay = open_replay(history)
    notable = generation and generation.check and generation.check.notable
    code = "alert.recovered" if known else "alert.recovered_unreported"
    return build_alert(
        history,
        key=recovered_key(found),
        place=f"a{found.attempt:04d}-g{found.generation:04d}",
        severity="warning" if notable else "info",
        # Who was told of the failure is told of its end.
        answers="info" if failure is not None and failure.cause in _PLANNED and not notable else "warning",
        title=Message("alert.recovered_title"),
        lines=[
            Message(code, cost=lost, **vars(found)),
            waits and Message("timeline.not_counted", waits=waits),
            "" if known else Message("resume.repeats_unknown"),
            *resume_lines(history, (found.attempt, found.generation)),
            Message("integrity.pending", step=replay.limits["failed_step"]) if replay else "",
            restart_kind(generation.warm, generation.cold) if generation else "",
            _size(generation.reduced if generation else ""),
            *_passed_over(history, found),
            *_seen_then(history, found),
        ],
    )


def completed(
    history: History, step: int, now: float, caveat: str = "", *, doubtful: bool = False
) -> AlertQueued:
    """The target is reached, or if `doubtful`, the program has exited with 0 and may not have finished."""
    resumes = [attempt.number for attempt in history.attempts if resumed_by_user(attempt)]
    faults = sum(  # the automatic recoveries
        not any(fault.failed_attempt < number <= fault.attempt for number in resumes)
        for fault in history.faults
    )
    time = duration(now - history.created_at) if now >= history.created_at else Message("alert.time_unknown")
    code = "alert.completed" if step > 0 or steps_recorded(history) else "alert.completed_unreported"
    return build_alert(
        history,
        key="completed",
        place=f"s{step}",
        severity="warning" if doubtful else "info",
        answers=_awaited(history),
        title=Message("completion.doubtful_title" if doubtful else "alert.completed_title"),
        lines=[caveat, lasting(history)]
        if doubtful
        else [Message(code, step=step, time=time, count=faults), caveat, lasting(history)],
    )


def cancelled(history: History, attempt: int, loss: str = "") -> AlertQueued:
    """Somebody ended the job outside."""
    return build_alert(
        history,
        key=f"cancelled:{attempt}",
        place=f"a{attempt:04d}",
        title=Message("alert.cancelled_title"),
        lines=[Message("alert.cancelled"), loss],
    )


def ended_by_request(history: History, state: RunState, reason: str) -> AlertQueued | None:
    """A pause or cancellation, for those who were told to wait for a recovery; None if nobody was."""
    if not (answers := _awaited(history)):
        return None
    return build_alert(
        history,
        key=f"{state}:{history.at[0]}",
        place="a{:04d}-g{:04d}".format(*history.at),
        severity="info",
        answers=answers,
        title=label("state", state),
        lines=[Message("notify.ended_by_request", reason=reason)],
    )


def _awaited(history: History) -> str:
    """The severity of the failure alert whose promised all-clear has not been queued; empty if there is none."""
    causes = {key.removeprefix("failure:") for key in history.open_keys if key.startswith("failure:")}
    if not causes and history.faults and history.acknowledged is None:
        last = history.faults[-1]
        current = (last.attempt, last.generation) == history.at
        failure = _failure_of(history, last)
        if current and failure and f"recovered:{last.attempt}.{last.generation}" not in history.open_keys:
            causes = {failure.cause}
    return "" if not causes else "info" if causes <= _PLANNED else "warning"


def _precautions(config: RunConfig, failure: Judged, avoided: tuple[Suspect, ...]) -> list[str]:
    """The feature, the samples and the nodes that the restart does without."""
    window, hours = jumped_window(failure, config), config.supervisor.blame_hours
    return [
        precaution(failure),
        Message("alert.samples_skipped", start=window[0], end=window[1]) if window else "",
        *(
            Message("alert.node_avoided", node=item.node, count=item.failures, hours=hours)
            for item in avoided
        ),
    ]


def _size(reduced: str) -> str:
    return reduced and Message("shapes.size", reduced=reduced)


def _origin(history: History, config: RunConfig, checkpoint: CheckpointReading | None) -> tuple[str, bool]:
    """Where the restart continues, and whether its step is known."""
    if checkpoint is not None and checkpoint.step_known:
        return Message("alert.from_checkpoint", step=checkpoint.step), True
    if checkpoint is not None:
        return Message("resume.from_path", path=checkpoint.path), False
    if config.checkpoint.resume == "self" and not config.checkpoint.foreign_glob:
        return Message("resume.from_own_choice"), False
    unseen = (
        Capability.RESUME_RECORD not in presumed(config)
        and not config.checkpoint.foreign_glob
        and history.resume_method in {"", "none"}
    )
    return Message("alert.from_scratch_or_own" if unseen else "alert.from_scratch"), True


def location(history: History, config: RunConfig, failure: Judged) -> str:
    """Where in the run it failed, and the evidence."""
    kept, path = _kept(history, failure.attempt, failure.generation), _evidence(history, config, failure)
    place = Message("alert.location", attempt=failure.attempt, generation=failure.generation, path=path)
    return join([place, summary(kept.digest) if kept else ""], "lines")


def _passed_over(history: History, found: Recovered) -> list[str]:
    """That the newest checkpoint was not good enough to go on from: its disk is worth a look."""
    generation = history.generation(found.attempt, found.generation)
    newest, resumed = history.newest_checkpoint, generation.resume_step if generation else None
    if newest is None or resumed is None or newest.step <= resumed or newest.training:
        return []
    if (newest.attempt, newest.generation) >= (found.attempt, found.generation):
        return []  # written since
    failure = _failure_of(history, found)
    if (
        failure is None
        or failure.verdict == VerdictKind.DIVERGED
        or failure.cause == Cause.NAN
        or answer_of(failure)
    ):
        return []  # back on purpose: what the newest holds is no better than its numbers
    if newest.stamp:
        return [Message("alert.own_checkpoint_unusable", step=newest.step, resumed=resumed)]
    return [Message("alert.checkpoint_unusable", step=newest.step, resumed=resumed, run=history.run)]


def _failure_of(history: History, found: Recovered) -> Judged | None:
    generation = history.generation(found.failed_attempt, found.failed_generation)
    return generation.failure if generation else None


def _last_line(failure: Judged) -> str:
    """The suspect's last output, unless the reason quotes it; several lines if the cause is unknown."""
    said = [one_line(line, 400) for line in telling(failure.lines)]
    output = "\n".join(said[-4:] if failure.cause == Cause.UNEXPLAINED else said[-1:])
    code = "alert.last_shared_line" if failure.limits.get("shared_output") else "alert.last_line"
    return "" if output in failure.reason or answer_of(failure) else Message(code, output=output)


def _evidence(history: History, config: RunConfig, failure: Judged) -> str:
    """What was kept for this failure lies there; else logs and exit records of the attempt."""
    place = _attempt_directory(history, config, failure.attempt)
    kept = _kept(history, failure.attempt, failure.generation)
    if kept is not None:
        return kept.path
    return str(place.evidence(failure.generation) if order_for(failure) else place.path)


def _attempt_directory(history: History, config: RunConfig, attempt: int) -> AttemptDir:
    return RunDir(path=Path(history.moved_to or Path(config.run.root, history.run))).attempt(attempt)


def run_arguments(history: History, config: RunConfig) -> str:
    root = Path(history.moved_to).parent if history.moved_to else config.run.root
    return shlex.join([history.run, "--root", str(root)])


def _seen_then(history: History, found: Recovered) -> list[str]:
    """What the evidence said: the message about the failure left before it was read."""
    kept = _kept(history, found.failed_attempt, found.failed_generation)
    if kept is None or not kept.digest:
        return []
    suspects = suspicion(kept)
    return [
        suspects and Message("alert.suspected", suspects=suspects),
        Message("alert.stacks", summary=summary(kept.digest)),
    ]


def _kept(history: History, attempt: int, generation: int) -> EvidenceKept | None:
    known = history.generation(attempt, generation)
    return known.evidence if known else None
