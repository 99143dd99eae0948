"""Builds an alert in both languages, within the size limit of webhook bots.

`key` folds: as long as it is open in the history, the same thing is not told again. Recovery opens all keys.
"""

from collections.abc import Sequence

from ciuic.config import RunConfig
from ciuic.formats.journal.events import AlertQueued, Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message, localize
from ciuic.messages.compose import bilingual
from ciuic.messages.language import LANGUAGES
from ciuic.states import Cause, Phase
from ciuic.supervisor.core.alerting.quoting import discreet
from ciuic.supervisor.core.detect.non_finite import KEY
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import cut, one_line, truncation_note
from ciuic.supervisor.core.model.capabilities import Capability, presumed
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.replay import Answer, answer_of
from ciuic.supervisor.diagnose.live import known_entry
from ciuic.system.masking import sanitize

LINE_BYTES = 800  # so that one line does not displace the others
_TEXT_BYTES = 1900  # the bot takes 2,048; a mark and a note may be added on the way out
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
    rendered = (sanitize(localize(line, language)) for line in lines)
    return cut("\n".join(cut(line, LINE_BYTES, note) for line in rendered if line), _TEXT_BYTES, note)


def verifiable(config: RunConfig, failure: Judged) -> bool:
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
