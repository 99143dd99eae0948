"""Warns of kills that recur at one place. They keep their retries, since their sender is not known."""

import signal
from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import Message
from ciuic.states import Cause
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.context import JudgeInput

TOPIC = "kills"
_TIMES = 3


def kill_warnings(inputs: JudgeInput) -> Iterator[Warned]:
    last = [item.verdict for item in inputs.history.failures[-_TIMES:]]
    kills = [it for it in last if it.cause == Cause.SIGNAL and it.limits.get("exit_code") == -signal.SIGKILL]
    places = {(item.step, item.limits.get("phase")) for item in kills}
    if len(kills) == _TIMES and len(places) == 1 and kills[0].step > 0:
        phase = label("phase", kills[0].limits.get("phase") or "unknown")
        reason = Message("detect.killed_again", count=_TIMES, step=kills[0].step, phase=phase)
        yield Warned(topic=TOPIC, reason=reason, advice=Message("detect.fix_killed_again"))
    elif not kills:
        yield Warned(topic=TOPIC, reason="")
