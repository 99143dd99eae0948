"""What an agent reports, in the `health` of its heartbeat, about output beyond the limit."""

from collections.abc import Iterable

from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.messages import Message, join

RUNAWAY_OUTPUT = "runaway_output"  # {"omitted_bytes": int, "files": the user's own files, which keep growing}


def runaway_output(beats: Iterable[Heartbeat]) -> str:
    """A description for people; empty if no node has exceeded the limit."""
    reports = {beat.node: beat.health[RUNAWAY_OUTPUT] for beat in beats if RUNAWAY_OUTPUT in beat.health}
    if not reports:
        return ""
    megabytes = sum(report.get("omitted_bytes", 0) for report in reports.values()) / 1e6
    nodes = ", ".join(list(reports)[:4]) + (", …" if len(reports) > 4 else "")
    files = ", ".join(path for report in reports.values() for path in report.get("files", ()))
    return join(
        [
            Message("output.runaway", nodes=nodes, megabytes=megabytes),
            files and Message("output.own_files", files=files),
        ]
    )
