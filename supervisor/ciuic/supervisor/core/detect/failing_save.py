"""Warns that a custom script's save will fail, until one succeeds."""

from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import Message
from ciuic.states import RunState
from ciuic.supervisor.core.model.context import JudgeInput


def failing_save(inputs: JudgeInput) -> Iterator[Warned]:
    seen, save = inputs.observation, inputs.observation.checkpoint
    found = seen.resume and seen.resume.failing_save
    if found and inputs.history.state is not RunState.PENDING:  # or it is about the script before its fix
        which = (
            Message("failing_save.at_step", step=found.step) if found.step else Message("failing_save.next")
        )
        reason = Message("failing_save.reason", save=which, error=found.reason)
        yield Warned(topic="save", reason=reason, advice=Message("failing_save.advice"))
    elif save and not save.flushed and (save.attempt, save.generation) == (seen.attempt, seen.generation):
        yield Warned(topic="save", reason="")
