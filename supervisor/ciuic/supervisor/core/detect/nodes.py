"""Verdicts from node agents that exited, stopped sending heartbeats or never started."""

from dataclasses import replace

from ciuic.config.executors import executor_of
from ciuic.messages import Message, join
from ciuic.messages.compose import aside
from ciuic.states import AgentPhase, Cause, ControlPhase, ExitCode, JobState, VerdictKind
from ciuic.supervisor.core.detect.exits import TERMINATED, WELL, ends
from ciuic.supervisor.core.detect.interruptions import why_saved
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput, progress, some
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.progress_sources import common_step, steps_are_timed
from ciuic.supervisor.core.model.verdict import Verdict

_NO_FAULT = frozenset({*WELL, TERMINATED, None})
_NOT_STARTED = frozenset({AgentPhase.STARTING, AgentPhase.READY})


def judge_lost(inputs: JudgeInput) -> Verdict | None:
    """NODE_LOST: a member's agent is dead, or silent while others move on the same file system (rule 3)."""
    lost = [seen for seen in inputs.member_nodes if _is_lost(inputs, seen)]
    if not lost:
        return None
    lost = _with_silent(inputs, lost)
    names = tuple(seen.node for seen in lost)
    silent_s = max(seen.silent_s for seen in lost)
    limit = inputs.silent_limit_s
    dead = all(seen.alive is False for seen in lost)
    code = "detect.agent_exited" if dead else "detect.heartbeat_lost"
    step, after = _reached(inputs, names)
    verdict = Verdict(
        kind=VerdictKind.NODE_LOST,
        reason=Message(
            code, nodes=some(names), count=len(names), silent_s=silent_s, limit_s=limit, progress=after
        ),
        cause=Cause.NODE_FAILURE,
        suspects=_ranks_on(lost),
        nodes=names,
        step=step,
        detected_s=silent_s,
        limits={"node_silent_s": limit, "silent_s": silent_s, "dead": dead},
    )
    if not all(seen.out_of_memory for seen in lost):
        return verdict
    line = lost[0].out_of_memory
    reason = Message(
        "detect.agent_out_of_memory", nodes=some(names), count=len(names), progress=after, line=line
    )
    return replace(verdict, cause=Cause.HOST_OOM, entry="slurm-step-oom", reason=reason, lines=(line,))


def _ranks_on(nodes: list[NodeSeen]) -> tuple[int, ...]:
    return tuple(item.rank for seen in nodes if seen.beat for item in seen.beat.workers if not item.stand_in)


def _with_silent(inputs: JudgeInput, lost: list[NodeSeen]) -> list[NodeSeen]:
    """Somebody may have to start each lost node, so those that fell silent a moment later are named too."""
    if not executor_of(inputs.config.job).nodes_join:
        return lost
    return [
        seen
        for seen in inputs.member_nodes
        if (seen.beat and seen.beat.done_code is None and not inputs.is_fresh(seen)) or seen in lost
    ]


def _reached(inputs: JudgeInput, lost: tuple[str, ...]) -> tuple[int, str]:
    """The step at which nodes were lost. Their last heartbeat may be several steps older than their last snapshot."""
    observation = inputs.observation
    survivors = common_step(worker for seen, worker in observation.workers if seen.node not in lost)
    if not can(observation, inputs.config, Capability.FULL_PROGRESS) or survivors <= observation.step:
        return observation.step, inputs.reached
    return survivors, progress(survivors)


def _is_lost(inputs: JudgeInput, seen: NodeSeen) -> bool:
    beat = seen.beat
    if beat is None or beat.attempt != inputs.observation.attempt or beat.done_code is not None:
        return False  # never seen to live, or left as it should
    if seen.alive is False:
        return beat.phase is not AgentPhase.LEAVING or not inputs.ending
    limit = inputs.silent_limit_s
    if seen.silent_s <= limit:
        return False
    others = len(inputs.beating) > inputs.is_fresh(seen)
    watched = inputs.observation.watched_s > limit and not inputs.observation.problems
    return (
        watched
        and others
        and (seen.alive is None or _blocks_restart(inputs, seen))
        and not _may_return(inputs, seen)
    )


def _blocks_restart(inputs: JudgeInput, seen: NodeSeen) -> bool:
    """An agent that holds its lock is frozen or waits for storage. Its ranks may train on, until one has failed."""
    return seen.silent_s > inputs.config.monitor.grace_s and any(end.code not in WELL for end in ends(inputs))


def _may_return(inputs: JudgeInput, seen: NodeSeen) -> bool:
    """After shared storage has stalled for all, each client reconnects at its own next retry."""
    monitor, since_s = inputs.config.monitor, inputs.observation.since_outage_s
    if since_s is None or not monitor.is_default("node_silent_s"):
        return False
    return seen.silent_s >= since_s and since_s < monitor.grace_s


def judge_taken(inputs: JudgeInput) -> Verdict | None:
    """NODE_LOST: Slurm has taken a member out of the running job, or a platform has replaced it, whatever runs there.

    Its node daemon is dead. Should it come back, it ends what it finds of the job; until then that is a zombie.
    """
    job = inputs.observation.job
    if job.state is not JobState.RUNNING or not job.nodes:
        return None
    joined = executor_of(inputs.config.job).nodes_join
    if not (inputs.members or joined) and max(len(job.nodes), len(inputs.beating)) < inputs.config.job.nodes:
        reason = Message(
            "detect.too_few_nodes", job=job.job_id, count=len(job.nodes), total=inputs.config.job.nodes
        )
        return Verdict(
            kind=VerdictKind.NODE_LOST, reason=reason, cause=Cause.NODE_FAILURE, detected_s=job.age_s
        )
    allocated = set(job.nodes)
    names = tuple(node for node in inputs.members if node not in allocated)
    if not names:
        return None
    taken = [seen for seen in inputs.member_nodes if seen.node in names]
    if joined:
        taken = _with_silent(inputs, taken)
        names = tuple(dict.fromkeys([*names, *(seen.node for seen in taken)]))
    silent_s = max((seen.silent_s for seen in taken), default=0.0)
    step, after = _reached(inputs, names)
    return Verdict(
        kind=VerdictKind.NODE_LOST,
        reason=Message(
            "platform.node_replaced" if joined else "detect.node_removed",
            nodes=some(names),
            count=len(names),
            job=job.job_id,
            progress=after,
        ),
        cause=Cause.NODE_FAILURE,
        suspects=_ranks_on(taken),
        nodes=names,
        step=step,
        detected_s=max(job.age_s, silent_s),  # it may have fallen silent long before Slurm said so
        limits={"job_nodes": len(job.nodes), "job_age_s": job.age_s, "taken_silent_s": silent_s},
    )


def judge_silence(inputs: JudgeInput) -> Verdict | None:
    """UNKNOWN: nothing tells the present. Neither the queue nor any beat is evidence of death."""
    observation = inputs.observation
    agents = [seen for seen, _ in observation.agents]
    if inputs.beating and any(seen.moved or seen.alive for seen in agents):
        return None  # somebody moves: a single late beat is no reason to doubt
    limit = inputs.silent_limit_s
    if agents:
        silent_s = min(seen.silent_s for seen in agents)
        if silent_s <= limit:
            known = any(seen.moved or seen.alive for seen in agents)
            return None if known else _unknown(Message("detect.no_heartbeat_yet"), silent_s)
        job = observation.job
        state = aside(
            Message("detect.job_state", state=label("job", job.state)),
            job.reason if job.state is JobState.UNKNOWN else "",
        )
        return _unknown(Message("detect.all_silent", silent_s=silent_s, job=state), silent_s)
    if observation.job.state is JobState.UNKNOWN:
        return _unknown(Message("detect.no_signal", reason=observation.job.reason), observation.job.age_s)
    return None


def judge_problems(inputs: JudgeInput) -> Verdict | None:
    """UNKNOWN: what could not be read could hold the evidence. Comes before every rule that concludes from absence."""
    problems = inputs.observation.problems
    if not problems or inputs.beating:
        return None
    return _unknown(Message("detect.unreadable", reason=one_line(join(problems[:3]))), 0.0)


def judge_gave_up(inputs: JudgeInput) -> Verdict | None:
    """CRASHED before any worker ran: agents left with a failure, and too few are there to start."""
    observation = inputs.observation
    if inputs.ending or observation.distinct_workers or (inputs.launched and observation.exits):
        return None
    left = [(seen, beat) for seen, beat in observation.agents if beat.done_code not in _NO_FAULT]
    needed = [pair for pair in left if pair[0].node in inputs.member_set] if inputs.members else left
    if not needed or (not inputs.members and len(observation.agents) - len(left) >= inputs.config.job.nodes):
        return None
    code, notes = needed[0][1].done_code, needed[0][1].notes
    said = join(map(one_line, notes[-3:])) or Message("phrase.exit_code", code=code)
    names = tuple(seen.node for seen, _ in needed)
    # Software that has trained on other nodes of this cluster may do so again.
    trained = executor_of(inputs.config.job).chooses_nodes and any(
        generation.went_at is not None
        for attempt in inputs.history.attempts
        if attempt.number < observation.attempt
        for generation in attempt.generations
    )
    return Verdict(
        kind=VerdictKind.REFUSED if code == ExitCode.REFUSED else VerdictKind.CRASHED,
        reason=Message("detect.agent_failed", nodes=some(names), reason=said),
        cause=Cause.CONFIG if code == ExitCode.CONFIG and not trained else Cause.LAUNCH,
        nodes=names,
        lines=tuple(notes),
        limits={"exit_code": code, "what": said},
    )


def judge_saved_early(inputs: JudgeInput) -> Verdict | None:
    """SAVED before any worker ran: the time limit (or a pause) came first, and there was nothing to save."""
    observation = inputs.observation
    ours = [beat for _, beat in observation.agents]
    if (
        observation.distinct_workers
        or (inputs.launched and observation.exits)
        or not ours
        or any(beat.done_code != ExitCode.SAVED for beat in ours)
    ):
        return None
    cause, _ = why_saved(inputs)
    codes = {Cause.NONE: "detect.paused_early", Cause.PREEMPTED: "interruptions.preempted_early"}
    return Verdict(
        kind=VerdictKind.SAVED, reason=Message(codes.get(cause, "detect.time_limit_early")), cause=cause
    )


def judge_start(inputs: JudgeInput) -> Verdict | None:
    """HUNG at the launch: agents, readiness, the go file or workers do not appear within the start limit."""
    observation, limit = inputs.observation, inputs.config.monitor.start_s
    if inputs.ending or inputs.pausing or observation.problems or inputs.present_s <= limit:
        return None
    control = observation.control
    preparing = control is not None and control.generation > 1 and control.phase is ControlPhase.PREPARE
    if preparing:
        return _late(
            inputs, tuple(seen.node for seen in _unready(inputs)), Cause.LAUNCH, "detect.not_ready", limit
        )
    if not inputs.members:
        there = len(inputs.beating) + inputs.observation.unlisted_beating
        if there < inputs.config.job.nodes:
            what = Message("detect.agents_missing", count=there, total=inputs.config.job.nodes)
            return _hung(Cause.LAUNCH, what, inputs, limit)
        return _hung(Cause.RENDEZVOUS, Message("detect.no_rendezvous", count=there), inputs, limit)
    # The agents had their share; the workers have theirs. A script may start its ranks without some agents.
    if inputs.present_s <= 2 * limit or (
        inputs.launched and steps_are_timed(worker for _, worker in inputs.live_workers)
    ):
        return None
    with_workers = set(observation.workers_by_node)
    if inputs.launched:  # a script need not use every node, and its ranks may have finished
        with_workers |= {
            seen.node
            for seen, beat in observation.agents
            if beat.launched and beat.generation == observation.generation and beat.phase not in _NOT_STARTED
        }
    missing = tuple(node for node in inputs.members if node not in with_workers)
    return _late(inputs, missing, Cause.LAUNCH, "detect.no_worker", 2 * limit)


def _unready(inputs: JudgeInput) -> list[NodeSeen]:
    """Members that are there and not ready. One without any beat is a node without a name to blame: also here."""
    generation = inputs.observation.generation
    known = {seen.node: seen for seen in inputs.observation.nodes}
    nodes = [known.get(name, NodeSeen(node=name, beat=None, silent_s=0.0)) for name in inputs.members]
    return [seen for seen in nodes if seen.beat is None or seen.beat.ready_for != generation]


def _late(
    inputs: JudgeInput, nodes: tuple[str, ...], cause: Cause, code: str, limit: float
) -> Verdict | None:
    return _hung(cause, Message(code, nodes=some(nodes)), inputs, limit, nodes) if nodes else None


def _hung(cause: Cause, what: str, inputs: JudgeInput, limit: float, nodes: tuple[str, ...] = ()) -> Verdict:
    return Verdict(
        kind=VerdictKind.HUNG,
        reason=Message("detect.start_timeout", what=what, limit_s=limit),
        cause=cause,
        nodes=nodes,
        step=inputs.observation.step,
        detected_s=inputs.present_s,
        limits={"limit_s": limit, "present_s": inputs.present_s, "what": what},
    )


def _unknown(reason: str, for_s: float) -> Verdict:
    """`detected_s` is how long this has lasted, as far as anybody can tell."""
    return Verdict(kind=VerdictKind.UNKNOWN, reason=reason, detected_s=for_s)
