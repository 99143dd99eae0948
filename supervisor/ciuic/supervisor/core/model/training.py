"""The state of a custom script's training, merged from the heartbeats of its nodes."""

from dataclasses import replace

from ciuic.formats.protocol.training import TrainingStatus
from ciuic.supervisor.core.model.observation import Observation


def training_of(observation: Observation) -> TrainingStatus | None:
    """None for the built-in trainer, and in older heartbeats and stored observations."""
    nodes = [beat.training for beat in observation.current_beats.values() if beat.training is not None]
    if not nodes:
        return None
    # Ranks of one training end together, and the heartbeat of another node may be a moment older.
    ended = {item.total for item in nodes if item.finished and item.total}
    best = max(
        nodes, key=lambda it: (it.exact, bool(it.total), it.total not in ended, it.step, it.counted > 0)
    )
    running = [item for item in nodes if item.live and item.ranks]
    return replace(
        best,
        finished=best.finished or best.total in ended,
        out_of_time=any(item.out_of_time for item in nodes),
        live=any(item.live for item in nodes),
        ranks=sum(item.ranks for item in nodes),
        world_size=max(item.world_size for item in nodes),
        remote=any(item.remote for item in nodes),
        abandoned=sum(item.abandoned for item in nodes),
        caught=any(item.caught for item in nodes),
        exited=tuple(sorted({rank for item in nodes for rank in item.exited})),
        stepping=bool(running) and all(item.stepping for item in running),
        logged=any(item.logged for item in nodes),
        waiting=sum(item.waiting for item in nodes),
        awaited=tuple(rank for item in nodes for rank in item.awaited),
        in_collective=any(item.in_collective for item in nodes),
        others_idle_s=min(
            (item.others_idle_s for item in nodes if item.others_idle_s is not None), default=None
        ),
    )
