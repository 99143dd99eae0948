"""Send a test message to each alert receiver."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, NotRequired

from typing_extensions import TypedDict

from ciuic.config.receivers import in_effect
from ciuic.config.sections.alerts import Receiver
from ciuic.messages import Message, code_of, localize, text
from ciuic.supervisor.core.alerting.providers import DeliveryResult, classify
from ciuic.supervisor.notify.http import AlertText
from ciuic.supervisor.notify.webhooks import webhook_for

# (service, its error code) -> message code of the fix.
HINT_CODES = {
    ("wecom", 93000): "alert_test.wrong_key",
    ("wecom", 45009): "alert_test.wecom_rate_limit",
    ("feishu", 19001): "alert_test.wrong_key",
    ("feishu", 19021): "alert_test.wrong_signature",
    ("feishu", 19022): "alert_test.address_not_allowed",
    ("feishu", 19024): "alert_test.keyword_required",
    ("dingtalk", 300001): "alert_test.wrong_token",
    ("dingtalk", 310000): "alert_test.security_rejected",
    ("dingtalk", 130101): "alert_test.dingtalk_rate_limit",
}


@dataclass(frozen=True, kw_only=True)
class Trial:
    """What became of one receiver's test message. `hint`: what to do, "" when it was delivered."""

    receiver: str
    delivered: bool
    reason: str
    hint: str = ""


class TrialJson(TypedDict):
    receiver: str
    delivered: bool
    reason: str
    reason_code: NotRequired[str]
    reason_args: NotRequired[dict[str, Any]]
    hint: str
    hint_code: NotRequired[str]
    hint_args: NotRequired[dict[str, Any]]


class AlertTestJson(TypedDict):
    version: Literal[1]
    receivers: list[TrialJson]


def try_receivers(
    receivers: Iterable[Receiver], environment: Mapping[str, str] = os.environ, lang: str = "en"
) -> tuple[Trial, ...]:
    """Send each one test message, now, past rate budget and quiet hours. Never raises, shows no key."""
    return tuple(_try(receiver, environment, lang) for receiver in in_effect(tuple(receivers), environment))


def _try(receiver: Receiver, environment: Mapping[str, str], lang: str) -> Trial:
    webhook = webhook_for(receiver, environment)
    if webhook.problem:
        hint = localize(Message("alert_test.export_key", variable=receiver.key_env), lang)
        if code_of(webhook.problem) == "install.missing_extra":
            hint = localize(Message("alert_test.install_extra"), lang)
        return Trial(receiver=receiver.name, delivered=False, reason=webhook.problem, hint=hint)
    body = receiver.keyword + text("alert_test.message", receiver.language, host=os.uname().nodename)
    answer = webhook.send(AlertText(text=body, title=body, mentions=tuple(receiver.mention)))
    good = classify(answer.errcode, answer.status, service=receiver.service) is DeliveryResult.SENT
    hint = "" if good else localize(_hint(receiver, answer.status, answer.errcode or 0), lang)
    return Trial(receiver=receiver.name, delivered=good, reason=answer.reason, hint=hint)


def _hint(receiver: Receiver, status: int, errcode: int) -> Message:
    if receiver.service == "apprise":
        return Message("alert_test.apprise", variable=receiver.key_env)
    if status == 0:
        url = f"${receiver.key_env}" if receiver.service == "webhook" else receiver.base_url
        return Message("alert_test.unreachable", url=url, service=receiver.service)
    return Message(HINT_CODES.get((receiver.service, errcode), "alert_test.unknown_error"))
