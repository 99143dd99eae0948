"""Warns of a save that will not fit the disk, as the first node's agent forecasts it."""

from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import Message
from ciuic.messages.compose import byte_count
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.verdict import Verdict

_NEXT, _LATER = "disk", "disk_later"


def disk_warnings(inputs: JudgeInput) -> Iterator[Warned]:
    first = (beat for seen, beat in inputs.observation.agents if seen.node in inputs.members[:1])
    if (facts := next((beat.health.get("disk") for beat in first), None)) is None:
        return
    if not facts.get("next"):
        yield Warned(topic=_NEXT, reason="")
    if not facts:
        yield Warned(topic=_LATER, reason="")
        return
    room, each, total = (byte_count(facts[name]) for name in ("free", "size", "needed"))
    save = Message("space.save_at", step=facts["step"]) if facts["step"] else Message("space.next_save")
    yield Warned(
        topic=_NEXT if facts["next"] else _LATER,
        reason=Message("space.short", save=save, folder=facts["folder"], room=room, each=each, total=total),
        advice=Message("space.advice", more=byte_count(facts["needed"] - facts["free"])),
    )


def full_disk(inputs: JudgeInput, verdict: Verdict) -> str:
    """Why a failed write is a full disk, if it is. Torch's errors do not say so, and only the node sees a quota."""
    facts, unwritten = inputs.observation.resume, verdict.entry == "checkpoint-write-failed"
    if unwritten and facts and facts.full_folder:
        return Message("disk.no_space", mount=facts.full_folder)
    warned = _NEXT in inputs.history.warnings and (unwritten or "iostream error" in verdict.reason)
    return Message("space.as_warned") if warned else ""
