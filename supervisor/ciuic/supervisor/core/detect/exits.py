"""Verdicts from worker exits, which need neither a timeout nor Slurm."""

import signal

from ciuic.config.executors import executor_of
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.messages import Message, join
from ciuic.messages.compose import aside
from ciuic.states import Cause, ExitCode, JobState, Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.causes import End, explain, explain_roughly, from_outside
from ciuic.supervisor.core.detect.completion import checked
from ciuic.supervisor.core.detect.integrity import with_evidence
from ciuic.supervisor.core.detect.interruptions import job_terminated, why_saved
from ciuic.supervisor.core.detect.non_finite import awaits_other_nodes, explained
from ciuic.supervisor.core.detect.slurm_output import explain_job
from ciuic.supervisor.core.messages.labels import cause_label, label
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput, progress, some
from ciuic.supervisor.core.model.observation import NodeSeen, Observation
from ciuic.supervisor.core.model.progress_sources import knows_step
from ciuic.supervisor.core.model.verdict import Verdict

WELL = frozenset({ExitCode.FINISHED, ExitCode.SAVED})
DEAF = -10  # a program without a handler dies of the signal that asks it to save
TERMINATED = (
    143  # what an agent leaves with that got SIGTERM: somebody ended job or step, and the queue says who
)
_QUEUE_PATIENCE_S = 60.0  # a queue that says nothing for so long is not waited for
_RECORD_S = 5.0  # an exit record may be so much later than the beat that tells of the exit
_TOGETHER_S = 0.5  # ends this close on one node may be reaped in either order
# The job's end kills workers: their signals are then its echo.
_JOB_KILLS = frozenset(
    {
        JobState.ENDED_LIMIT,
        JobState.ENDED_PREEMPTED,
        JobState.ENDED_NODE,
        JobState.ENDED_CANCELLED,
        JobState.ENDING,
    }
)

_COUNT_STEPS = frozenset({Source.PROGRAM, Source.FRAMEWORK})
_SLURM_ENDS = frozenset({Cause.PREEMPTED, Cause.TIME_LIMIT, Cause.CANCELLED})  # what ends a job that is well


def ends(inputs: JudgeInput) -> tuple[End, ...]:
    """How each worker of this generation ended: records, and beats where they are sooner. Ordered ends are left out."""
    if not inputs.observation.exits and all(
        item.exit_code is None for item in inputs.observation.distinct_workers
    ):
        return ()
    seen = {
        _identity(inputs, node.node, worker): (node, worker) for node, worker in inputs.observation.workers
    }
    # A script's next line may start the same rank again. How that one ends does not undo a failure.
    records = sorted(inputs.observation.exits, key=lambda item: not item.ordered and item.code not in WELL)
    recorded = {_identity(inputs, item.node, item): item for item in records}
    found = [_of_record(item, seen.get(key)) for key, item in recorded.items() if not item.ordered]
    for key, (node, worker) in seen.items():
        if key not in recorded and worker.exit_code is not None:
            found.append(_of_beat(node, worker))
    return tuple(sorted((item for item in found if _counts(inputs, item)), key=lambda item: item.rank))


def _identity(inputs: JudgeInput, node: str, worker: WorkerHeartbeat | WorkerExit) -> tuple[str, int, bool]:
    """A script may start the same rank number on several nodes, and the command is not the rank of its number."""
    return (node if inputs.launched else "", worker.rank, worker.stand_in)


def judge_ends(inputs: JudgeInput) -> Verdict | None:
    """CRASHED, REFUSED, COMPLETED or SAVED, or None: the ends so far say nothing yet."""
    found = ends(inputs)
    failed = [item for item in found if item.code not in WELL]
    if failed and inputs.ending:
        return None  # we have asked for their end: it explains nothing
    if failed:
        if inputs.observation.job.state in _JOB_KILLS and all(_may_be_echo(item) for item in failed):
            return None  # the queue's word explains it better, now or in a moment
        if (
            _in_grace_time(inputs, failed)
            or _told_to_end(inputs, failed)
            or _killed_with_the_job(inputs, failed)
        ):
            return None
        return None if _unsettled(inputs, failed) else _crashed(inputs, failed)
    verdict = _command_ended(inputs, found) if inputs.launched else _workers_ended(inputs, found)
    return verdict and checked(inputs, verdict)


def _workers_ended(inputs: JudgeInput, found: tuple[End, ...]) -> Verdict | None:
    saved = [item for item in found if item.code == ExitCode.SAVED]
    if inputs.expected and len(found) + inputs.observation.unlisted_ends == inputs.expected:
        return _saved(inputs, found) if saved else _completed(inputs, found)
    return None


def _command_ended(inputs: JudgeInput, found: tuple[End, ...]) -> Verdict | None:
    """Ranks come and go under a script: the run is over when the agents that started the command say so."""
    observation = inputs.observation
    starters = inputs.members[:1] if inputs.config.job.launch_mode == "once" else inputs.members
    ours = {seen.node: beat for seen, beat in observation.agents if beat.generation == observation.generation}
    codes = [ours[node].done_code for node in starters if node in ours]
    commands = [item for item in found if item.stand_in]
    if not found or not codes or len(codes) + observation.unlisted_beating < len(starters):
        return None
    if any(code not in WELL for code in codes):
        return None
    last = max(commands or found, key=lambda item: item.step)
    step = max(item.step for item in found)
    at = progress(step) if step > 0 else ""
    if ExitCode.SAVED not in {*codes, last.code}:
        reason = join([Message("signals.finished"), at], "comma")
        return Verdict(kind=VerdictKind.COMPLETED, reason=reason, step=step, limits={"step_known": step > 0})
    cause, why = why_saved(inputs)
    code = _save_outcome(observation, step, unsaved=any(item.unsaved for item in found))
    return Verdict(
        kind=VerdictKind.SAVED,
        reason=join([Message(code, why=why), at], "comma"),
        cause=cause,
        step=step,
        detected_s=max(0.0, last.age_s or 0.0),
        limits={"step_known": step > 0, **({"unsaved": 1} if code == "signals.ended" else {})},
    )


def _save_outcome(observation: Observation, step: int, *, unsaved: bool) -> str:
    """A launcher's exit code does not say whether its ranks saved; only the checkpoint does."""
    saved = observation.checkpoint
    if saved is None or (saved.attempt, saved.generation) != (observation.attempt, observation.generation):
        return "signals.ended"
    if not step or not saved.step_known:
        return "signals.ended" if unsaved else "signals.exited"
    return "signals.saved" if saved.step >= step else "signals.ended"


def _of_record(item: WorkerExit, seen: tuple[NodeSeen, WorkerHeartbeat] | None) -> End:
    age = None
    if seen is not None and seen[1].exit_code is not None:
        age = seen[1].exit_age_s + seen[0].silent_s
    return End(
        rank=item.rank,
        node=item.node,
        code=ExitCode.SAVED if item.code == DEAF else item.code,
        unsaved=item.code == DEAF,
        step=item.step,
        phase=item.phase.word,
        recorded=True,
        ended_s=item.ended_s,
        age_s=age,
        exception_type=item.exception_type,
        exception_text=item.exception_text,
        lines=item.last_lines,
        stand_in=item.stand_in,
        step_known=item.step > 0 or (item.source in _COUNT_STEPS and item.phase is not Phase.UNKNOWN),
    )


def _of_beat(node: NodeSeen, worker: WorkerHeartbeat) -> End:
    assert worker.exit_code is not None
    return End(
        rank=worker.rank,
        node=node.node,
        code=ExitCode.SAVED if worker.exit_code == DEAF else worker.exit_code,
        unsaved=worker.exit_code == DEAF,
        step=worker.step,
        phase=worker.phase.word,
        recorded=False,
        age_s=worker.exit_age_s + node.silent_s,
        stand_in=worker.stand_in,
        step_known=knows_step(worker),
    )


def _counts(inputs: JudgeInput, item: End) -> bool:
    """Ends on nodes that are no members are a zombie's; a refusal without the claim is another job's (rule 5)."""
    if inputs.members and item.node not in inputs.member_set:
        return False
    attempt = inputs.attempt
    foreign = (
        attempt is not None and attempt.job_id and inputs.observation.claim_job not in {"", attempt.job_id}
    )
    return not (item.code == ExitCode.REFUSED and foreign)


def _in_grace_time(inputs: JudgeInput, failed: list[End]) -> bool:
    """The job's SIGTERM ends programs in many ways, none of which is their failure; Slurm says why it sent it."""
    if not job_terminated(inputs):
        return False
    if inputs.job_over:
        return inputs.observation.job.state in _JOB_KILLS
    return (
        max(inputs.observation.exits_seen_s or 0.0, *(item.age_s or 0.0 for item in failed))
        < _QUEUE_PATIENCE_S
    )


def _told_to_end(inputs: JudgeInput, failed: list[End]) -> bool:
    """SIGTERM comes to a whole job, agents too, by preemption, time limit or a person: the queue is asked which."""
    told = [item for item in failed if not explain_roughly(item).victim]
    if not told or any(item.code != -signal.SIGTERM for item in told):
        return False
    age_s = max(item.age_s or 0.0 for item in failed)
    beats = [seen.beat for seen in inputs.member_nodes if seen.beat is not None]
    left = [beat.attempt == inputs.observation.attempt and beat.done_code == TERMINATED for beat in beats]
    if not any(left):  # an agent that got it too says so in its next beat
        return age_s < 2 * inputs.config.monitor.beat_s
    if all(left):  # nothing of the step is there any more: the job is about to end
        return inputs.job_over or age_s < _QUEUE_PATIENCE_S
    return inputs.observation.job.age_s >= age_s and age_s < _QUEUE_PATIENCE_S


def _killed_with_the_job(inputs: JudgeInput, failed: list[End]) -> bool:
    """Whether the job is over and Slurm wrote why: whoever it had to kill, after SIGTERM was not enough, is its echo.

    The state says this of the job's last start only: one that was requeued and started again while nobody watched has
    ended otherwise since.
    """
    if not inputs.job_over or not all(_may_be_echo(item) for item in failed):
        return False
    told = explain_job(inputs.observation.job_lines, inputs.lost_before)
    return told is not None and told.cause in _SLURM_ENDS


def _may_be_echo(item: End) -> bool:
    """Whether what ends a whole job may have ended this worker: by a signal, or by the loss of a peer that got it."""
    return from_outside(item.code) or explain_roughly(item).victim


def _unsettled(inputs: JudgeInput, failed: list[End]) -> bool:
    """Whether better evidence is due in a moment: a record with the words, or the failure behind the victims'."""
    if any(
        not item.recorded and not from_outside(item.code) and (item.age_s or 0.0) < _RECORD_S
        for item in failed
    ):
        return True
    if _heartbeat_due(inputs, failed) or awaits_other_nodes(inputs, failed):
        return True
    # A launcher ends its own ranks with SIGTERM when it loses the node that holds the rendezvous.
    joined = executor_of(inputs.config.job).nodes_join
    ended = {item.node for item in failed if joined and item.code == -signal.SIGTERM}
    told = (explain_roughly(item) for item in failed if item.node not in ended)
    if not all(why.victim or why.missed_master for why in told):
        return False
    if any(not inputs.is_fresh(seen) and not seen.left for seen in inputs.member_nodes):
        return True  # a silent node is the likelier cause; the rule for nodes decides
    all_failed = len(failed) + inputs.observation.unlisted_ends >= max(inputs.expected, len(inputs.members))
    return (bool(ended) or not all_failed) and not _outlived(inputs, failed)


def _heartbeat_due(inputs: JudgeInput, failed: list[End]) -> bool:
    """An agent that runs again writes its exit record first. Without its heartbeat the node would count as unusable."""
    seen_s, nodes = inputs.observation.exits_seen_s, {item.node for item in failed if item.age_s is None}
    if seen_s is None or seen_s >= _RECORD_S or inputs.job_over or inputs.beating:
        return False
    return any(
        seen.node in nodes and seen.moved and seen.alive is not False and not seen.left
        for seen in inputs.member_nodes
    )


def _unnoticed_s(inputs: JudgeInput, end: End) -> float:
    """For how long the worker was dead before its agent could notice. A job's suspension is counted separately."""
    records = (item for item in inputs.observation.exits if (item.node, item.rank) == (end.node, end.rank))
    seconds = max((item.unnoticed_s for item in records), default=0.0)
    return max(0.0, seconds - (inputs.generation.suspended_s if inputs.generation else 0.0))


def _outlived(inputs: JudgeInput, failed: list[End]) -> bool:
    """Whether every member was seen to beat well after these ends were seen: then no node's death is behind them.

    Both on the observer's clock. A poll that comes late, or is the first, finds old ends beside a dead node's last beat,
    which is new to it.
    """
    observation = inputs.observation
    known_s = min(max(item.age_s or 0.0 for item in failed), observation.watched_s)
    if observation.exits_seen_s is not None:
        known_s = min(known_s, observation.exits_seen_s)
    silent_s = max((seen.silent_s for seen in inputs.member_nodes if not seen.left), default=0.0)
    return known_s - silent_s >= inputs.fresh_s


def _crashed(inputs: JudgeInput, failed: list[End]) -> Verdict:
    """The earliest failure is the cause (rule 9)."""
    by_node: dict[str, list[End]] = {}
    # A launcher fails because a rank did, on its own node or on another.
    ranks = [item for item in failed if not item.stand_in]
    for item in ranks if any(not explain_roughly(item).victim for item in ranks) else failed:
        by_node.setdefault(item.node, []).append(item)
    firsts = [_first_on_node(items) for items in by_node.values()]
    culprits = _culprits(inputs, firsts)
    end, why = culprits[0], explain(culprits[0])
    exact = can(inputs.observation, inputs.config, Capability.FULL_PROGRESS)
    step = end.step if end.step_known or exact else max(0, inputs.observation.step)
    evident = why.cause in {Cause.SIGNAL, Cause.TRACEBACK, Cause.UNEXPLAINED}  # `what` says it already
    reason = _crash_reason(end, why.what, cause_label(why.cause, why.entry), evident=evident)
    if others := [item for item in culprits[1:] if not item.stand_in]:
        numbers, hosts = tuple(str(item.rank) for item in others), tuple(item.node for item in others)
        reason = Message("detect.crashed_together", first=reason, ranks=some(numbers), nodes=some(hosts))
    suspects = why.accused or tuple(item.rank for item in culprits if not item.stand_in)
    if why.missed_master:
        suspects = _who_keeps_from_the_master(inputs, failed, suspects)
    nodes = tuple(item.node for item in culprits)
    if why.accused or why.missed_master:
        nodes = tuple(node for rank in suspects if (node := inputs.node_of(rank)))
    verdict = Verdict(
        kind=VerdictKind.REFUSED if end.code == ExitCode.REFUSED else VerdictKind.CRASHED,
        reason=reason,
        cause=why.cause,
        suspects=suspects,
        nodes=tuple(dict.fromkeys(nodes)),
        step=step,
        signature=why.signature,
        entry=why.entry,
        detected_s=max(0.0, end.age_s or 0.0) + _unnoticed_s(inputs, end),
        lines=end.lines[-8:] or ((end.exception_text,) if end.exception_text else ()),
        limits={
            "record_s": _RECORD_S,
            "exit_code": end.code,
            "phase": "" if end.phase == Phase.UNKNOWN.word else end.phase,
            "what": why.what,
            **({} if exact else {"step_known": end.step_known or step > 0}),
        },
    )
    return with_evidence(inputs, verdict, end) if exact else explained(verdict, end)


def _crash_reason(end: End, what: str, cause: str, *, evident: bool) -> str:
    """Who failed and how, with phase and step as far as they are known, and the cause unless it is `evident`."""
    phase, after = label("phase", end.phase), progress(end.step)
    phase_known = end.phase != Phase.UNKNOWN.word
    if not end.stand_in and phase_known == end.step_known:
        if phase_known:
            code = "detect.crashed" if evident else "detect.crashed_with_cause"
        else:
            code = "detect.crashed_unreported" if evident else "detect.crashed_unreported_with_cause"
        return Message(
            code, rank=end.rank, node=end.node, what=what, phase=phase, progress=after, cause=cause
        )
    code = "signals.command_failed" if end.stand_in else "detect.crashed_unreported"
    details = [
        Message("signals.in_phase", phase=phase) if phase_known else "",
        after if end.step_known else "",
        "" if evident else Message("signals.cause", cause=cause),
    ]
    return aside(Message(code, rank=end.rank, node=end.node, what=what), join(details, "comma"))


def _who_keeps_from_the_master(
    inputs: JudgeInput, failed: list[End], first: tuple[int, ...]
) -> tuple[int, ...]:
    """Rank 0, when nobody reached it or not even its own node did; with two nodes either may be it: both are named."""
    missed = {item.node for item in failed if explain_roughly(item).missed_master}
    others = inputs.member_set - set(inputs.members[:1])
    if missed - others or (missed >= others and len(others) > 1):
        return (0,)
    return (*first, 0) if missed >= others else first


def _first_on_node(failed: list[End]) -> End:
    """By the agent's clock; of those that ended together, one that blames nobody."""
    recorded = [item for item in failed if item.recorded]
    if not recorded:
        return max(failed, key=lambda item: (item.age_s or 0.0, -item.rank))
    begun = min(item.ended_s for item in recorded)
    close = [item for item in recorded if item.ended_s <= begun + _TOGETHER_S]
    # A signal from outside that has no record yet is sooner than its victims' words when the beats say so.
    close += [item for item in failed if not item.recorded and from_outside(item.code)]
    return min(close, key=lambda item: (explain_roughly(item).victim, item.ended_s, item.rank))


def _culprits(inputs: JudgeInput, firsts: list[End]) -> list[End]:
    """Across nodes: who blames nobody beats who blames a peer, then who was first; a tie names all."""
    own = [item for item in firsts if not explain_roughly(item).victim] or firsts
    oldest = max(item.age_s or 0.0 for item in own)
    tied = [item for item in own if (item.age_s or 0.0) >= oldest - inputs.config.monitor.beat_s]
    return sorted(tied, key=lambda item: (-(item.age_s or 0.0), item.rank))


def _completed(inputs: JudgeInput, found: tuple[End, ...]) -> Verdict:
    step, target = max(item.step for item in found), inputs.history.target_steps
    code = "detect.finished_early" if 0 <= step < target else "detect.finished"
    if not any(item.step_known for item in found):
        code = "detect.finished_unreported"
    return Verdict(
        kind=VerdictKind.COMPLETED,
        reason=Message(code, count=len(found), step=step, target=target),
        step=step,
    )


def _saved(inputs: JudgeInput, found: tuple[End, ...]) -> Verdict:
    step = max(item.step for item in found)
    unsaved = sum(item.unsaved for item in found)
    code = "detect.not_saved" if unsaved else "detect.saved"
    if not any(item.step_known for item in found):
        code = "detect.not_saved_unreported" if unsaved else "detect.saved_unreported"
    cause, why = why_saved(inputs)
    reason = Message(code, unsaved=unsaved, count=len(found), why=why, step=step)
    return Verdict(
        kind=VerdictKind.SAVED,
        reason=reason,
        cause=cause,
        step=step,
        detected_s=max(0.0, min((item.age_s or 0.0 for item in found), default=0.0)),
        limits={"unsaved": unsaved} if unsaved else {},
    )
