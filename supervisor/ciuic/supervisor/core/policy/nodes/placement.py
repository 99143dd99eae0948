"""Which nodes carry the next generation, or are kept out of the next attempt. Node blame is soft (rule 13)."""

from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import Judged
from ciuic.formats.layout import by_number
from ciuic.formats.protocol.gpu_recovery import RECOVER_IMEX
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.messages import Message, join
from ciuic.messages.compose import aside
from ciuic.states import AgentPhase, Cause, JobState, VerdictKind
from ciuic.supervisor.core.detect.gpus import describe
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.context import silent_limit_s
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.replay import Answer, answer_of, faulty_nodes
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.policy.budget import counted
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.nodes.fewer_nodes import Reduction, reduction
from ciuic.supervisor.core.policy.nodes.node_exclusion import node_is_gone

_NAMED = 4  # nodes in a sentence


def members_in_place(case: DecisionInput, failure: Judged) -> tuple[str, ...]:
    """Members of the next generation in the same attempt; () when it cannot be had there, or not yet.

    With `job.min_nodes` they may be fewer than `job.nodes`. Usable nodes that are left over stand by as spares.
    """
    generation = case.generation
    if generation is None or _barred(case, failure):
        return ()
    usable = _usable(case, failure)
    if len(usable) < _needed(case) and awaited(case, failure):
        return ()
    host = _batch_host(case)
    tested = failure.limits["origin"] if answer_of(failure) == Answer.SPARE else ()
    ranking = sorted(usable, key=lambda node: (node in tested, node != host and node in case.suspects))
    chosen = set(ranking[: _size(case, len(usable))])
    return tuple(node for node in usable if node in chosen) if not host or host in chosen else ()


def reduction_in_place(case: DecisionInput, failure: Judged) -> Reduction:
    """The smaller size of the next generation; an empty one if there are nodes enough for the full size."""
    usable = len(_usable(case, failure))
    return reduction(case, usable) if usable < _needed(case) else Reduction()


def why_not_in_place(case: DecisionInput, failure: Judged) -> str:
    """Why no next generation can be had in the same attempt, in words for `explain`."""
    barred = _barred(case, failure)
    if barred:
        return barred
    needed, fit = _needed(case), _fit(case, failure)
    if len(fit) >= needed and (host := _batch_host(case)) and host not in fit:
        return Message("sbatch.batch_host_lost", node=host)
    job = case.observation.job
    against: list[str] = [
        Message("policy.node_failed", node=node) for node in failure.nodes if node_is_gone(failure)
    ]
    for seen, beat in case.observation.agents:
        if seen.node in fit or seen.node in failure.nodes:
            continue
        if beat.gpu_faults:
            against.append(describe([beat]))
        elif beat.done_code is not None or beat.phase is AgentPhase.LEAVING:
            against.append(Message("policy.node_left", node=seen.node))
        elif job.nodes and seen.node not in job.nodes:
            against.append(Message("policy.node_removed", node=seen.node))
        elif seen.alive is False:
            against.append(Message("policy.agent_exited", node=seen.node))
        else:
            against.append(Message("policy.node_silent", node=seen.node, seconds=seen.silent_s))
    named = (
        [*against[:_NAMED], Message("phrase.more", count=len(against) - _NAMED)]
        if len(against) > _NAMED
        else against
    )
    details = join([*named, reduction_in_place(case, failure).text])
    return aside(Message("policy.too_few_nodes", count=len(fit), needed=needed), details)


def to_be_replaced(case: DecisionInput, failure: Judged) -> tuple[str, ...]:
    """The nodes whose command must start again, or is starting, if nothing else prevents a restart in place."""
    if not executor_of(case.config.job).nodes_join or _barred(case, failure):
        return ()
    unfit = set(case.observation.job.nodes) - _fit(case, failure)
    lost = failure.nodes if failure.verdict == VerdictKind.NODE_LOST else ()
    usable = {*lost, *(seen.node for seen in _unspoilt(case, failure))}
    if any(seen.node in unfit and seen.node not in usable for seen, _ in case.observation.agents):
        return ()
    return tuple(sorted(unfit, key=by_number))


def out_of_gpus(case: DecisionInput) -> Stop | None:
    """Why a local run stops after a GPU fault: a new job would get the same GPUs. `retry = "always"` overrides it."""
    faulty = [beat for _, beat in case.observation.agents if beat.gpu_faults]
    rule = case.config.supervisor.rules.get(Cause.GPU_HARDWARE)
    if not case.local or len(faulty) <= case.config.job.spare_nodes or (rule and rule.retry == "always"):
        return None
    failure = case.failure
    if case.config.job.min_nodes and failure and (members_in_place(case, failure) or awaited(case, failure)):
        return None
    imex = all(fault.detail == RECOVER_IMEX for beat in faulty for fault in beat.gpu_faults)
    code = "gpu_health.imex_stopped" if imex else "gpu_health.no_gpu_left"
    rule_text = Message(code, faults=describe(faulty), run=case.history.run)
    return Stop.of(rule_text, failure.reason if failure else "")


def awaited(case: DecisionInput, failure: Judged) -> tuple[str, ...]:
    """Nodes of which we have not heard for a moment, when with them the next generation could be in place, or larger.

    A busy machine or file system holds a beat up for longer than a fresh one takes, and for less than a lost one. A
    new attempt would give the whole allocation away for that. Who stays silent is lost by then, and waited for no more.
    """
    limit = silent_limit_s(case.config, case.observation.lag_s)
    if _barred(case, failure) or not 0 <= case.since_failure_s <= limit:
        return ()
    fit = _fit(case, failure)
    late = {seen.node for seen in _unspoilt(case, failure) if seen.silent_s <= limit} - fit
    late |= _unheard(case, failure)
    helps = bool(late) and _size(case, len(fit) + len(late)) > _size(case, len(_usable(case, failure)))
    helps = helps or _batch_host(case) in late
    return tuple(sorted(late, key=by_number)) if helps else ()


def excluded(case: DecisionInput) -> tuple[str, ...]:
    """Nodes that the next attempt should do without, the newest evidence first: lost ones, and those under suspicion.

    How many of them Slurm can do without is `affordable`'s to say, when it is asked about the partition.
    """
    return tuple(case.suspects)


def held_by_dead_nodes(case: DecisionInput) -> bool:
    """The job is over but for nodes that answer nobody: waiting for them costs Slurm's whole node time-out.

    The next attempt does without them, and what may still run there is fenced by its number (rule 6). Slurm takes
    minutes to call a node dead, so our own verdict counts too. srun waits for it on nodes whose agents have exited.
    """
    job = case.observation.job
    if case.job_state is not JobState.ENDING or not job.nodes:
        return False
    failure, limit = case.failure, silent_limit_s(case.config, case.observation.lag_s)
    lost = failure.nodes if failure and failure.verdict == VerdictKind.NODE_LOST else ()
    agents = case.observation.agents
    silent = {seen.node for seen, _ in agents if seen.node in lost and seen.silent_s > limit}
    dead = (set(job.dead) | silent) & set(excluded(case)) & set(job.nodes)
    left = {seen.node for seen, beat in agents if beat.done_code is not None and not _has_ranks(beat)}
    return bool(dead) and set(job.nodes) <= dead | left


def _has_ranks(beat: Heartbeat) -> bool:
    return any(worker.exit_code is None and not worker.stand_in for worker in beat.workers)


def affordable(
    exclude: tuple[str, ...], usable: frozenset[str], known: frozenset[str], needed: int, share: float
) -> tuple[str, ...]:
    """The exclusions that Slurm can honour: nodes that exist, and never so many that the job cannot start.

    `exclude` names the best founded first; `known` is the partition, of which at most `share` is left out (one node,
    unless it is 0); `usable` are the nodes on which a job could start. A node that is down costs nothing today, but
    the job must find enough nodes once it is repaired.
    """
    kept: list[str] = []
    left = len(usable)
    most = max(1, int(share * len(known))) if share else 0
    for node in exclude:
        if len(kept) == most:
            break
        costs = node in usable
        enough = left > needed if costs else len(known) - len(kept) > needed
        if node in known and enough:
            kept.append(node)
            left -= costs
    return tuple(kept)


def _needed(case: DecisionInput) -> int:
    """A script runs on its whole allocation, which may be larger than the least that it has asked for."""
    job, generation = case.config.job, case.generation
    return max(job.nodes, len(generation.members)) if generation and job.launch_mode == "once" else job.nodes


def _batch_host(case: DecisionInput) -> str:
    """The node that runs a script on Slurm, which no spare can replace; "" for other jobs."""
    members = case.generation.members if case.generation else ()
    return members[0] if members and case.config.job.launch_mode == "once" and not case.local else ""


def _size(case: DecisionInput, usable: int) -> int:
    """The nodes of a generation for which so many are usable; 0 if they are too few."""
    return _needed(case) if usable >= _needed(case) else reduction(case, usable).nodes


def _usable(case: DecisionInput, failure: Judged) -> list[str]:
    """The fit members in their order, suspects too (blame is soft: better they than none), then the fit spares."""
    fit, members = _fit(case, failure), case.generation.members if case.generation else ()
    if executor_of(case.config.job).nodes_join:  # each has its rank from the platform
        return sorted(fit, key=by_number)
    spares = sorted(fit - set(members) - case.suspects.keys(), key=by_number)
    return [*(node for node in members if node in fit), *spares]


def _barred(case: DecisionInput, failure: Judged) -> str:
    """What forbids a restart in place whatever the nodes are; "" when nothing does.

    The job must run, or agents beat while the queue is silent; and the limit of such restarts is not reached.
    """
    if failure.verdict == VerdictKind.SAVED:
        return Message("policy.saved_and_exited")
    if case.job_state not in {JobState.RUNNING, JobState.UNKNOWN}:
        return Message("detect.job_state", state=label("job", case.job_state))
    if case.newest is None or case.newest.cancel is not None:
        return Message("policy.job_cancelled")
    here = sum(item.attempt == failure.attempt for item in counted(case.history))
    limit = case.config.supervisor.in_place_limit
    if max(1, here) > limit:
        return Message("policy.in_place_limit", limit=limit)
    return ""


def _fit(case: DecisionInput, failure: Judged) -> set[str]:
    """Nodes whose agent lives, beats and has no thought of leaving."""
    fresh_s = case.fresh_s
    # Without a scheduler or a lock to vouch for it, a new supervisor must see a heartbeat change.
    vouched = not executor_of(case.config.job).nodes_join
    return {
        seen.node for seen in _unspoilt(case, failure) if seen.silent_s <= fresh_s and (vouched or seen.moved)
    }


def _unspoilt(case: DecisionInput, failure: Judged) -> list[NodeSeen]:
    """Nodes with an agent of this attempt against which nothing speaks, but perhaps that their beat is late."""
    gone = set(failure.nodes) if node_is_gone(failure) else set()
    gone |= faulty_nodes(case.history, failure.attempt)
    # An agent may live on where Slurm has taken the node out of the job: nothing new starts there.
    ours = set(case.observation.job.nodes if case.job_state is JobState.RUNNING else ())
    return [
        seen
        for seen, beat in case.observation.agents
        if seen.alive is not False
        and seen.node not in gone
        and (not ours or seen.node in ours)
        and beat.phase is not AgentPhase.LEAVING
        and beat.done_code is None
        and not beat.gpu_faults
    ]


def _unheard(case: DecisionInput, failure: Judged) -> set[str]:
    """Nodes of a young job whose agent has not appeared yet: a spare may be slower to start than the members."""
    if case.job_state is not JobState.RUNNING or case.observation.running_s > case.config.monitor.start_s:
        return set()
    heard = {seen.node for seen in case.observation.nodes if seen.beat is not None}
    gone = set(failure.nodes) if node_is_gone(failure) else set()
    return set(case.observation.job.nodes) - heard - gone
