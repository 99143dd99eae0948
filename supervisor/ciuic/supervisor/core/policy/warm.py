"""Whether a restart is warm. It is on all nodes or on none."""

from collections.abc import Sequence
from dataclasses import replace

from ciuic.formats.journal.events import ColdRestart, GenerationWent
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.warm import cold_reason
from ciuic.messages import Message
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.model.warm import applies, why_cold
from ciuic.supervisor.core.policy.case import DecisionInput


def go_warm_or_cold(
    case: DecisionInput, go: GenerationWent, beats: Sequence[Heartbeat]
) -> tuple[Action, ...]:
    """`beats`: of all members, which are ready. A cold start waits until none of them keeps a process."""
    at, offers = (go.attempt, go.generation), [beat.parked for beat in beats if beat.parked]
    generation, control = case.history.generation(*at), case.observation.control
    if generation is None or control is None or not (offers or applies(case.config)):
        return (go,)
    said = (cold_reason(beat.health, go.generation) for beat in beats)
    reason = generation.cold or why_cold(case.history, at) or next(filter(None, said), "")
    ranks, sizes = sum(count for count, _ in offers), {size for count, size in offers if count}
    if control.warm and not reason and len(offers) == len(beats) and sizes == {ranks}:
        return (replace(go, warm=True),)
    cold = ColdRestart(attempt=at[0], generation=at[1], reason=reason or Message("warm.not_all_ranks"))
    return (*((cold,) if control.warm or not generation.cold else ()), *(() if offers else (go,)))
