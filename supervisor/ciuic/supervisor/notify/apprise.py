"""Sends plain text to one Apprise URL. Apprise's log quotes URLs and passwords, so only numbers are taken from it."""

import logging
import os
import re
from collections.abc import Sequence

from ciuic.messages import Message
from ciuic.supervisor.core.alerting.command import cut_before_command
from ciuic.supervisor.core.alerting.providers import _REFUSED, INVALID_URL
from ciuic.supervisor.notify.http import Answer

_TYPES = {"warning": "warning", "critical": "failure"}
# Apprise escapes a body for the service's markup, but not every title.
_MARKUP = re.compile(r"[<>&*`~|\\]|\]\(|\b_|_\b")


def notify(url: str, text: str, severity: str) -> Answer:
    """One try. Call it outside the supervisor's loop: it imports Apprise and waits for the server."""
    logger = logging.getLogger("apprise")
    logger.propagate = False
    logger.setLevel(logging.DEBUG)  # the cause of a connection error is logged at this level
    import apprise  # noqa: PLC0415 - an optional extra

    # With a time limit, Apprise would use threads that delay the exit. Its sockets have their own limits.
    asset = apprise.AppriseAsset(
        app_id="ciuic", app_desc="ciuic", image_url_mask="", async_mode=False, service_timeout=0
    )
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None:
        return Answer(errcode=INVALID_URL, status=0, reason=Message("notify.apprise_invalid"))
    title, _, body = text.partition("\n")
    if not body or _MARKUP.search(title) or len(title) > service.title_maxlen:
        title, body = "ciuic" if service.title_maxlen else "", text
    room = service.body_maxlen - (len(title) if service.overflow_amalgamate_title else 0)
    with apprise.Apprise(service, asset=asset).notify(
        body if len(body) <= room else cut_before_command(body, room, " …"),
        title,
        notify_type=_TYPES.get(severity, "info"),
        body_format=apprise.NotifyFormat.TEXT,
        log_level=logging.DEBUG,
    ) as result:
        if result:
            return Answer(errcode=0, status=200, reason="")
        return _failure([f"{entry.level} {entry.message}" for entry in result.logs()])


def _failure(log: Sequence[str]) -> Answer:
    """Without an `errcode`, the outbox retries for as long as the error may be temporary."""

    def number(pattern: str) -> int:
        return next((int(found[1]) for line in log if (found := re.match(pattern, line))), 0)

    if (status := number(r"WARNING .*error=(\d{3})\b")) >= 300:
        return Answer(errcode=None, status=status, reason=Message("notify.http_status", status=status))
    if code := number(r"DEBUG Socket Exception: (?:\{.*)?\(([45]\d\d), b"):
        reason = Message("notify.smtp_status", status=code)
        return Answer(errcode=_REFUSED if code >= 500 else None, status=0, reason=reason)
    if errno := number(r"DEBUG Socket Exception: .*\[Errno (\d{1,3})\]"):
        return Answer(errcode=None, status=0, reason=os.strerror(errno))
    if any(re.match(r"DEBUG Socket Exception|WARNING .*(?i:connection error)", line) for line in log):
        return Answer(errcode=None, status=0, reason=Message("notify.apprise_unreachable"))
    return Answer(errcode=_REFUSED, status=0, reason=Message("notify.apprise_refused"))
