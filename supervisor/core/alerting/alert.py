"""Builds an alert in both languages, within the size limit of webhook bots.

`key` folds: as long as it is open in the history, the same thing is not told again. Recovery opens all keys.
"""

from collections.abc import Sequence

from contract.config import RunConfig
from contract.journaling._events import AlertQueued, Judged
from contract.journaling.history import History
from contract.language import LANGUAGES
from contract.masking import sanitize
from contract.messages import Message, localize
from contract.messages.compose import bilingual
from contract.states import Cause, Phase
from supervisor.core.alerting.quoting import discreet
from supervisor.core.detect._non_finite import KEY
from supervisor.core.messages._labels import label
from supervisor.core.messages.translation import translate
from supervisor.core.messages.truncate import cut, one_line, truncation_note
from supervisor.core.model._capabilities import Capability, presumed
from supervisor.core.model._replay import Answer, answer_of
from supervisor.core.model.condition import Condition
from supervisor.diagnose.live import known_entry

LINE_BYTES = 800  # so that one line does not displace the others
_TEXT_BYTES = 1900  # the robot takes 2,048; a mark and a note may be added on the way out
_FIXES = {
    "mismatch": "stall.fix_mismatch",
    "since_restart": "detect.fix_loss_jump",
    "stop": "integrity.fix_stop",
    "exited": "completion.fix_rank_exited",
    "lingers": "completion.fix_lingering",
}


def build_alert(  # noqa: PLR0913 - each is a field of the alert
    history: History,
    *,
    key: str,
    place: str = "",
    severity: str = "warning",
    title: str,
    lines: Sequence[str],
    answers: str = "",
    ends: str = "",
    asks: bool = False,
) -> AlertQueued:
    """The id is made of what happened, so that a second try after a crash is the same alert."""
    head = Message("alert.title", run=history.run or "run", title=title)
    identity = f"{key.replace(':', '-')}-{place}"
    return AlertQueued(
        id=identity,
        key=key,
        severity=severity,
        answers=answers,
        ends=ends,
        asks=asks,
        title={language: one_line(localize(discreet(head), language), 160) for language in LANGUAGES},
        text={language: _text(discreet([head, *lines]), language) for language in LANGUAGES},
        full_text={language: _text([head, *lines], language) for language in LANGUAGES},
    )


def alert_of(history: History, item: Condition) -> AlertQueued:
    lines = item.lines or [item.reason, item.advice]
    return build_alert(
        history,
        key=item.key,
        place=item.place,
        severity=item.severity,
        title=item.title,
        lines=lines,
        asks=item.asks,
    )


def _text(lines: Sequence[str], language: str) -> str:
    note = truncation_note(language)
    rendered = (sanitize(translate(line, language)) for line in lines)
    return cut("\n".join(cut(line, LINE_BYTES, note) for line in rendered if line), _TEXT_BYTES, note)


def _verifiable(config: RunConfig, failure: Judged) -> bool:
    """Whether `ciuic checkpoints --verify` may explain it: only our trainer's checkpoints have checksums."""
    intact = failure.entry in {"checkpoint-shape", "checkpoint-not-understood"}
    return failure.cause == Cause.CHECKPOINT and not intact and Capability.RESUME_RECORD in presumed(config)


def advice(failure: Judged) -> str:
    """The catalogue's likely fix for what was recognised, else the one for its class."""
    for key, code in _FIXES.items():
        if failure.limits.get(key) or key == answer_of(failure):
            return Message(code)
    if KEY in failure.limits:
        return Message(failure.limits.get("advice", "numerics.fix_failure"))
    if failure.cause == Cause.HANG and (setting := failure.limits.get("setting")):
        return Message("stall.fix_limit", setting=setting)
    if failure.cause == Cause.GPU_OOM and failure.limits.get("phase") == Phase.EVALUATE.word:
        return Message("alert.fix_evaluation_memory")
    entry = None if failure.entry == "exception-alone" else known_entry(failure.entry)  # it is about a paste
    # For NaN, our settings say more.
    if entry and (failure.cause != Cause.NAN or answer_of(failure) == Answer.NODE):
        return bilingual(entry.en, entry.zh)
    return label("fix", failure.cause)
