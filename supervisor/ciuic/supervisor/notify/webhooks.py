"""Webhook clients for WeChat Work, Feishu, DingTalk, plain JSON and Apprise. No message contains a key."""

import base64
import hashlib
import hmac
import json
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import parse_qs, urlsplit

from ciuic.config.receivers import AppriseUrl, urls
from ciuic.config.sections.alerts import VARIABLES, Receiver, WeCom
from ciuic.messages import Message, join
from ciuic.supervisor.core.alerting.command import cut_before_command
from ciuic.supervisor.core.alerting.providers import DINGTALK_QUOTA, SERVICES
from ciuic.supervisor.core.messages.truncate import truncation_note
from ciuic.supervisor.notify.apprise import notify
from ciuic.supervisor.notify.http import (
    HIDDEN,
    AlertText,
    Answer,
    HttpRequest,
    by_status,
    scrub,
    send,
)
from ciuic.system.installation import missing_extra

# `<at …>` is Feishu's, `<@id>` WeCom's and Slack's, `<!channel>` Slack's; many chats also act on a plain `@name`.
_MENTION = re.compile(
    r"(?i)<(?=\s{0,8}(?:/?at\b|[@!]))|(?<![a-z0-9])@(?=\w)|@(?=(?:_?all|here|channel|everyone)\b|所有人)"
)
_FULL_WIDTH = {"<": "＜", "@": "＠"}


def without_mentions(text: str) -> str:
    """Text that quotes a program must not notify anybody. It reads the same, in characters that no chat acts on."""
    return _MENTION.sub(lambda match: _FULL_WIDTH[match[0]], text)


class Webhook(ABC):
    """A client of one webhook bot, with its key from the environment. No `repr` or reason contains the key."""

    def __init__(self, receiver: Receiver, environment: Mapping[str, str]) -> None:
        self.receiver = receiver
        self._value = environment.get(receiver.key_env, "").strip()
        self._secret = environment.get(receiver.secret_env, "").strip() if receiver.secret_env else ""
        self.secrets = tuple(item for item in (self._value, self._key, self._secret) if item)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.receiver.name}, {HIDDEN})"

    @property
    @abstractmethod
    def _key(self) -> str:
        """The key itself, "" when the variable holds none."""

    @abstractmethod
    def send(self, alert_text: AlertText) -> Answer:
        """One message, cut to the published limit. Never raises for what a network can do."""

    @property
    def problem(self) -> str:
        """Why nothing can be sent, "" when it can be tried."""
        if not self._value:
            default = self.receiver.model_copy(update={"language": "zh"}) == WeCom()
            anyone = Message("notify.any_variable", names=join(VARIABLES, "list"))
            return Message("notify.set_variable", name=anyone if default else self.receiver.key_env)
        if self.receiver.secret_env and not self._secret:
            return Message("notify.set_variable", name=self.receiver.secret_env)
        return "" if self._key else Message("notify.invalid_key", name=self.receiver.key_env)

    def _base(self) -> str:
        """A whole URL brings its own address, unless the configuration names another one."""
        own = self._value.split("?")[0] if "://" in self._value else ""
        parts = urlsplit(own)
        default = type(self.receiver).model_fields["base_url"].default
        keep = not own or self.receiver.base_url != default
        return (self.receiver.base_url if keep else f"{parts.scheme}://{parts.netloc}").rstrip("/")

    def _call(self, url: str, body: Mapping[str, Any], **more: Any) -> HttpRequest:
        return HttpRequest(url=url, body=body, proxy=self.receiver.proxy, secrets=self.secrets, **more)

    def _cut(self, text: str) -> str:
        safe, keyword = without_mentions(text), self.receiver.keyword
        text = keyword + safe if keyword in text and keyword not in safe else safe
        note = truncation_note(self.receiver.language)
        return cut_before_command(text, SERVICES[self.receiver.service].text_bytes, note)


class WeComWebhook(Webhook):
    @property
    def _key(self) -> str:
        return _from_query(self._value, "key")

    def send(self, alert_text: AlertText) -> Answer:
        content: dict[str, Any] = {"content": self._cut(alert_text.text)}
        if alert_text.mentions:
            content["mentioned_list"] = list(alert_text.mentions)
        if phones := [name for name in alert_text.mentions if name.isdigit()]:  # a user id may be digits too
            content["mentioned_mobile_list"] = phones
        url = f"{self._base()}/cgi-bin/webhook/send"
        body = {"msgtype": "text", "text": content}
        return send(self._call(url, body, params={"key": self._key}), _errcode("errcode", "errmsg"))


class FeishuWebhook(Webhook):
    r"""Signature: the key of the HMAC is "timestamp\nsecret", and the message is empty (seconds)."""

    @property
    def _key(self) -> str:
        if "://" not in self._value:
            return _plain(self._value)
        return urlsplit(self._value).path.rpartition("/hook/")[2].strip("/")

    def send(self, alert_text: AlertText) -> Answer:
        names = {"@all": "all"}
        marks = "".join(f'<at user_id="{names.get(name, name)}"></at>' for name in alert_text.mentions)
        body: dict[str, Any] = {"msg_type": "text", "content": {"text": self._cut(alert_text.text) + marks}}
        if self._secret:
            stamp = str(int(time.time()))
            digest = hmac.new(f"{stamp}\n{self._secret}".encode(), b"", hashlib.sha256).digest()
            body |= {"timestamp": stamp, "sign": base64.b64encode(digest).decode()}
        url = f"{self._base()}/open-apis/bot/v2/hook/{self._key}"
        return send(self._call(url, body), _errcode("code", "msg"))


class DingTalkWebhook(Webhook):
    r"""Signature: the key of the HMAC is the secret, the message "timestamp\nsecret" (milliseconds)."""

    @property
    def _key(self) -> str:
        return _from_query(self._value, "access_token")

    def send(self, alert_text: AlertText) -> Answer:
        people = [name for name in alert_text.mentions if name != "@all"]
        # A person is only mentioned whose mark stands in the text.
        marks = "".join(f" @{name}" for name in people)
        body = {
            "msgtype": "text",
            "text": {"content": self._cut(alert_text.text) + marks},
            "at": {
                "atUserIds": people,
                "atMobiles": [name for name in people if name.isdigit()],
                "isAtAll": "@all" in alert_text.mentions,
            },
        }
        params = {"access_token": self._key}
        if self._secret:
            stamp = str(int(time.time() * 1000))
            digest = hmac.new(self._secret.encode(), f"{stamp}\n{self._secret}".encode(), hashlib.sha256)
            params |= {"timestamp": stamp, "sign": base64.b64encode(digest.digest()).decode()}
        url = f"{self._base()}/robot/send"
        answer = send(self._call(url, body, params=params), _errcode("errcode", "errmsg"))
        if answer.errcode == DINGTALK_QUOTA:
            return replace(answer, reason=join([Message("notify.dingtalk_quota"), answer.reason], "colon"))
        return answer


class GenericWebhook(Webhook):
    """The whole URL is the key. A secret goes out as a bearer token. HTTP 2xx is "taken"."""

    @property
    def _key(self) -> str:
        return self._value if self._value.startswith(("http://", "https://")) else ""

    def send(self, alert_text: AlertText) -> Answer:
        body = {
            "version": 1,
            "source": "ciuic",
            "severity": alert_text.severity,
            "title": without_mentions(alert_text.title),
            "text": self._cut(alert_text.text),
            "runs": list(alert_text.runs),
            "mentions": list(alert_text.mentions),
            "maybe_duplicate": alert_text.maybe_duplicate,
        }
        headers = {"Authorization": f"Bearer {self._secret}"} if self._secret else {}
        return send(self._call(self._key, body, headers=headers), by_status)


class _AppriseWebhook(Webhook):
    """The key is one of the URLs in the variable."""

    @property
    def _key(self) -> str:
        index = self.receiver.index if isinstance(self.receiver, AppriseUrl) else 0
        return next((url for url in urls(self._value)[index : index + 1] if "://" in url), "")

    @property
    def problem(self) -> str:
        return super().problem or missing_extra("apprise")

    def send(self, alert_text: AlertText) -> Answer:
        return notify(self._key, self._cut(alert_text.text), alert_text.severity)


_ROBOTS: Mapping[str, type[Webhook]] = {
    "wecom": WeComWebhook,
    "feishu": FeishuWebhook,
    "dingtalk": DingTalkWebhook,
    "webhook": GenericWebhook,
    "apprise": _AppriseWebhook,
}


def webhook_for(receiver: Receiver, environment: Mapping[str, str]) -> Webhook:
    """The receiver's bot with its key from the environment, which is read now and kept by the bot only."""
    return _ROBOTS[receiver.service](receiver, environment)


def scrub_keys(text: str, receivers: Mapping[str, Receiver], environment: Mapping[str, str]) -> str:
    """The text without the keys and secrets of these receivers, whole or as parts of their URLs."""
    found: list[str] = []
    for receiver in receivers.values():
        found += webhook_for(receiver, environment).secrets
    return scrub(text, tuple(found))


def _plain(value: str) -> str:
    return "" if any(mark in value for mark in "/?& \n") else value


def _from_query(value: str, name: str) -> str:
    """People paste either the key or the whole URL; take both."""
    return parse_qs(urlsplit(value).query).get(name, [""])[0] if "://" in value else _plain(value)


def _errcode(code: str, message: str) -> Callable[[int, bytes], Answer]:
    """Understands {code: 0, message: "ok"} in HTTP 200; anything else is not the bot's word."""

    def understand(status: int, data: bytes) -> Answer:
        try:
            value = json.loads(data)
        except ValueError:
            value = None
        found = value.get(code) if isinstance(value, dict) else None
        spoken = type(found) is int and isinstance(value, dict) and (status == 200 or found != 0)
        if status != 200 and not spoken:
            return Answer(errcode=None, status=status, reason=Message("notify.http_status", status=status))
        if not spoken:
            return Answer(
                errcode=None,
                status=status,
                reason=Message("notify.invalid_response", size=len(data), field=code),
            )
        said = str(value.get(message, ""))[:200]
        return Answer(errcode=found, status=status, reason=f"{code} {found}: {said}")

    return understand
