"""The warning for a loss that has jumped and stays there."""

from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import Message, join
from ciuic.supervisor.core.model.context import JudgeInput


def loss_jumps(inputs: JudgeInput) -> Iterator[Warned]:
    for jump in inputs.observation.jumps:
        what = Message("loss_jump.jumped", step=jump.since, usual=jump.usual, high=jump.high)
        kept = Message("loss_jump.kept", step=jump.step, path=jump.kept)
        yield Warned(
            topic=f"loss_jump:{jump.training}",
            reason=join([what, kept if jump.kept else Message("loss_jump.none_kept")]) if jump.high else "",
            advice=Message("loss_jump.advice") if jump.high else "",
            lasting=True,
        )
