"""The verdict on a run's speed in words: its evidence, the next thing to try, and what was not measured."""

from statistics import median_low

from ciuic.messages import Message, join
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.context import some
from ciuic.supervisor.core.model.speed import Limit, Speed


def evidence(speed: Speed, limit: Limit) -> str:
    if not limit.slow:
        share = min(1.0, limit.cost_s / speed.step_s)
        return Message(f"speed.all_{limit.cause}", seconds=limit.cost_s, share=share, step_s=speed.step_s)
    who = Message(
        "speed.ranks",
        ranks=some(tuple(str(item.rank) for item in limit.slow)),
        nodes=some(tuple(dict.fromkeys(item.node for item in limit.slow))),
    )
    times = {"own_s": limit.own_s, "usual_s": limit.usual_s, "step_s": speed.step_s}
    phase = label("phase", limit.phase) if limit.cause == "compute" else ""
    return Message(f"speed.rank_{limit.cause}", who=who, phase=phase, ratio=limit.size_ratio, **times)


def advice(speed: Speed, limit: Limit) -> str:
    if limit.cause == "data":
        loader = int(median_low(item.details.loader for item in limit.slow or speed.ranks))
        if loader > 1:
            return Message("speed.try_more_workers", count=loader - 1)
        return Message("speed.try_workers" if loader else "speed.try_loader")
    sized = all(item.details.size for item in speed.ranks)
    if limit.cause == "compute" and limit.slow:
        return Message("speed.try_device" if sized else "speed.try_batches_and_device")
    return Message(f"speed.try_{limit.cause}")


def unmeasured(speed: Speed, expected: int) -> str:
    """`expected`: the number of ranks that train."""
    details = [item.details for item in speed.ranks]
    missing = {
        "speed.no_waits": any(item.overlapped for item in details),
        "speed.no_device": any(item.host_clock for item in details),
        "speed.no_loader": any(item.calls and not item.loader for item in details),
        "speed.no_data": any(not item.spent.get("data") and not item.details.calls for item in speed.ranks),
    }
    found = [Message(code) for code, holds in missing.items() if holds]
    found += [Message("speed.no_ranks", count=expected - len(details))] * (expected > len(details))
    return Message("speed.unmeasured", what=join(found)) if found else ""
