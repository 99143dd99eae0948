"""The event and the alert for a restart with changed code."""

from collections.abc import Sequence

from contract.journaling._events import AlertQueued, CodeChanged
from contract.journaling.history import History
from contract.messages import Message, join
from contract.protocol.code import CodeRecord
from supervisor.core.alerting.alert import build_alert
from supervisor.core.messages.truncate import one_line
from supervisor.core.model._context import some

_KEPT, _SHOWN = 50, 8


def change_event(attempt: int, generation: int, record: CodeRecord) -> CodeChanged:
    change = record.change
    parts = [
        Message("code.files", files=_names(change.used, record)) if change.used else "",
        Message("code.version", old=change.versions[0], new=change.versions[-1]) if change.versions else "",
        Message("code.commit", old=change.commits[0][:10], new=change.commits[-1][:10])
        if change.commits
        else "",
        Message("code.tracked", files=_names(change.tracked, record)) if change.tracked else "",
        Message("code.unused", files=_names(change.unused, record)) if change.unused else "",
        Message("code.preloaded") if change.preloaded else "",
        "" if record.complete else Message("code.incomplete"),
    ]
    return CodeChanged(
        attempt=attempt,
        generation=generation,
        files=(*change.used, *change.tracked, *change.unused)[:_KEPT],
        reason=join(parts),
        used=bool(change.used or change.tracked or change.commits or change.versions),
    )


def code_alert(history: History, change: CodeChanged) -> AlertQueued:
    """Sent at the start, not with the recovery: the new code may never get that far."""
    return build_alert(
        history,
        key=f"code:{change.attempt}.{change.generation}",
        place=f"a{change.attempt:04d}-g{change.generation:04d}",
        title=Message("code.title" if change.used else "code.unused_title"),
        lines=[
            Message("code.event", **vars(change)),
            Message("code.advice", run=history.run) if change.used else "",
        ],
    )


def _names(paths: Sequence[str], record: CodeRecord) -> str:
    prefix = f"{record.directory}/" if record.directory else ""
    return some(tuple(one_line(path.removeprefix(prefix), 200) for path in paths), _SHOWN)
