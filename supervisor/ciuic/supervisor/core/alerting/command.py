"""The command with which every message ends."""

import shlex

from ciuic.formats.journal.events import AlertQueued
from ciuic.supervisor.core.messages.truncate import cut, size

BY_PLATFORM = "-platform"  # ends the id of a pause that the next start of the run's command may lift


def subcommand(alert: AlertQueued) -> str:
    """What the reader of this alert runs next."""
    kind = alert.key.partition(":")[0]
    if kind == "deleted":
        return "cancel"
    if kind == "paused" and alert.id.endswith(BY_PLATFORM):
        return "status"
    if kind == "paused" or (kind == "cancelled" and alert.severity != "info"):
        return "resume"
    return "status" if alert.severity == "info" and kind != "failure" else "explain"


def command_line(root: str, *arguments: str) -> str:
    """A line to append to a message; empty if the root is not known."""
    return f"\n{shlex.join(['ciuic', *arguments, '--root', root])}" if root else ""


def cut_before_command(text: str, limit: int, note: str | None = None) -> str:
    """As `cut`, but a closing command is kept whole if it fits."""
    body, mark, rest = text.rpartition("\nciuic ")
    room = limit - size(mark + rest)
    if not mark or "\n" in rest or room <= 0:
        return cut(text, limit, note)
    return cut(body, room, note) + cut(mark + rest, limit)
