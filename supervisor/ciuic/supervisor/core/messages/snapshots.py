"""Resume points and the state of snapshots as messages."""

from collections.abc import Sequence

from ciuic.formats.snapshots.records import Tier
from ciuic.messages import Message, code_of, join
from ciuic.supervisor.core.model.context import some


def source(tier: str, fallback: str, restored_from: str = "") -> str:
    """Where a generation's state came from, and why not from a snapshot; "" if its record does not say."""
    place = Message(f"recovery.tier_{tier}") if tier in set(Tier) else ""
    if restored_from:
        place = Message("event.restored", source=restored_from)
    return join([place, Message("recovery.fallback", reason=fallback) if fallback else ""])


def resumed(step: int | None, tier: str, fallback: str, restored_from: str = "", check: str = "") -> str:
    """The same as a sentence with the step, and with the result of the resume's check."""
    said = join([source(tier, fallback, restored_from), check])
    if code_of(said) == "resume_check.missing":  # the step may only be the first that was seen
        return Message("resume_check.after_restart", result=said)
    return said and Message("recovery.resumed", step=step, source=said)


def degradation(mode: str, nodes: Sequence[str], reason: str) -> str:
    """That snapshots are off, or not replicated, on these nodes."""
    return Message(f"recovery.mode_{mode}", nodes=some(tuple(nodes)), reason=reason)


def restart_kind(warm: bool, cold: str | None) -> str:
    """Whether a custom script's restart was warm; "" for other starts."""
    return Message("warm.warm") if warm else Message("warm.cold", reason=cold) if cold else ""
