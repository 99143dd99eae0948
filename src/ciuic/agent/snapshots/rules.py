"""What the agent's situation means for its snapshot server. Pure."""

from ciuic.agent.decide import SETTLE_S, TERMINATED, Action, Leave, Situation, Stage, done_code
from ciuic.agent.snapshots.plan import Plan
from ciuic.formats.layout import by_number
from ciuic.formats.protocol.gpu_health import uncontained
from ciuic.formats.snapshots.preservation import Ending
from ciuic.states import ControlPhase, ExitCode


def plan_of(now: Situation, address: str) -> Plan:
    """`address`: this node's on the network of the generation, empty until it starts."""
    orders = now.orders
    members = now.start.members if now.start else orders.members if orders else ()
    spares = [
        node
        for node, beat in now.peers.items()
        if len(members) == 1 and node not in members and beat.ready_for == now.generation
    ]
    rolls_back = orders is not None and (orders.disk_only or orders.max_step >= 0)
    # The agents may have to leave before the supervisor has said so.
    beats = [beat for node in members if (beat := now.peers.get(node)) and beat.generation == now.generation]
    failed = done_code(tuple(worker.exit_code or 0 for beat in beats for worker in beat.workers)) is None
    corrupt = any(
        uncontained(it.gpu_faults) or (failed and it.non_finite and it.non_finite.doubtful) for it in beats
    )
    return Plan(
        generation=now.generation,
        members=members,
        spares=tuple(sorted(spares, key=by_number)),
        address=address,
        flush_since=orders.generation
        if orders is not None and rolls_back
        else (now.generation + 1) * corrupt,
        skip_windows=orders.skip_windows if orders else (),
        running=now.stage is Stage.STARTED and bool(now.alive) and done_code(now.codes) is not None,
        after_oom=orders is not None and orders.after_oom,
    )


def must_go(action: Action) -> bool:
    """Whether the agent leaves for a SIGTERM, or because its attempt is superseded."""
    return isinstance(action, Leave) and action.code in {TERMINATED, ExitCode.REFUSED}


def ending_of(now: Situation, action: Action) -> Ending:
    """The workers' exit codes do not tell that they have saved, so only a finished training needs no flush."""
    if now.terminated or (now.orders is not None and now.orders.phase is ControlPhase.LEAVE):
        return Ending.CANCELLED
    restarting = now.stage is not Stage.STARTED or done_code(now.codes) is None
    if not isinstance(action, Leave):
        return Ending.INTERRUPTED if now.save and (restarting or now.overdue) else Ending.NONE
    if action.code == TERMINATED and restarting and now.sigterm_s is not None:  # perhaps a grace time
        return Ending.INTERRUPTED if now.sigterm_s >= SETTLE_S else Ending.NONE
    if must_go(action):
        return Ending.CANCELLED
    return Ending.FINISHED if action.code == ExitCode.FINISHED and not now.unfinished else Ending.INTERRUPTED
