"""Warns that another run saves into the same folder, as the first node's agent finds it."""

from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import Message
from ciuic.states import RunState
from ciuic.supervisor.core.model.context import JudgeInput


def shared_folder(inputs: JudgeInput) -> Iterator[Warned]:
    first = (beat for seen, beat in inputs.observation.agents if seen.node in inputs.members[:1])
    facts = next((beat.health.get("folder") for beat in first), None)
    if facts is None or inputs.history.state is RunState.PENDING:  # or it is from before a pause
        return
    topic = f"folder:{facts.get('run', '')}"
    for old in inputs.history.warnings:
        if old.startswith("folder:") and old != topic:
            yield Warned(topic=old, reason="")
    if facts:
        reason = Message("shared_folder.reason", folder=facts["folder"], run=facts["run"])
        yield Warned(topic=topic, reason=reason, advice=Message("shared_folder.advice"))
