"""Every provider, over HTTP: a rate limit delays an alert, and only the configuration can mention people."""

import json
import re
from contextlib import closing
from types import SimpleNamespace

import pytest

from ciuic.config.sections.alerts import DingTalk, Feishu, Webhook, WeCom
from ciuic.supervisor.core.alerting.providers import DeliveryResult, classify
from ciuic.supervisor.notify.http import AlertText
from ciuic.supervisor.notify.webhooks import webhook_for, without_mentions
from tests.supervisor.notify.test_dispatcher import Office, _alert
from tests.supervisor.robots import DingTalkRobot, FeishuRobot, JsonServer
from tests.webhook_server import Answer, Robot

SERVERS = {WeCom: Robot, Feishu: FeishuRobot, DingTalk: DingTalkRobot, Webhook: JsonServer}


def _environment(receiver, server) -> dict[str, str]:
    return {receiver.key_env: server.address if isinstance(server, JsonServer) else server.key}


@pytest.mark.parametrize(
    ("kind", "status", "body"),
    [
        (WeCom, 200, {"errcode": 45033, "errmsg": "api concurrent out of limit"}),
        (WeCom, 429, {"errcode": 7, "errmsg": "from a gateway"}),
        (Feishu, 400, {"code": 9499, "msg": "too many request"}),
        (DingTalk, 200, {"errcode": 660026, "errmsg": "sending too many messages per minute"}),
        (DingTalk, 200, {"errcode": 999, "errmsg": "发送速度太快而限流"}),
        (Webhook, 429, {}),
    ],
)
def test_an_alert_outlasts_a_rate_limit(root, kind, status: int, body: dict) -> None:
    with SERVERS[kind]() as server, closing(Office(root, server)) as office:
        office.receivers = (kind(base_url=server.url),)
        office.environment = _environment(office.receivers[0], server)
        office.book.close()
        office.open()
        server.script(*[Answer(status=status, body=json.dumps(body).encode())] * 6)
        office.book.append(_alert("a"))
        for _ in range(7):
            office.go(601)
        assert (server.requests, office.book.history.alerts_sent, office.book.history.alerts_failed) == (
            7,
            1,
            0,
        )


def test_a_bad_request_and_an_unknown_token_are_not_retried() -> None:
    assert classify(9499, 400, service="feishu", reason="code 9499: Bad Request") is DeliveryResult.DROP
    assert classify(300005, 200, service="dingtalk") is DeliveryResult.DROP


@pytest.mark.parametrize("kind", SERVERS)
def test_only_the_configured_people_are_mentioned(kind) -> None:
    output = (
        '<at user_id="all"></at> <AT id=all> <@all> <@wang> <!channel> @all @所有人 x@everyone @wang @138001'
    )
    with SERVERS[kind]() as server:
        receiver = kind(base_url=server.url)
        letter = AlertText(text=output, title=output, mentions=("li",))
        assert webhook_for(receiver, _environment(receiver, server)).send(letter).delivered
        (message,) = server.messages
        assert message.mentioned == ("li",)
        sent = json.dumps(getattr(server, "values", message.content))
        assert not re.search("[<@]", re.sub(r'<at user_id=\\"li\\"></at>| @li', "", sent))


def test_text_that_mentions_nobody_stays() -> None:
    text = "li@login01: a @ b < c in <module>, <attention>"
    assert without_mentions(text) == text


@pytest.mark.parametrize(
    ("kind", "part", "fields"),
    [
        (WeCom, "text", ("mentioned_list", "mentioned_mobile_list")),
        (DingTalk, "at", ("atUserIds", "atMobiles")),
    ],
)
def test_digits_may_be_a_user_id_or_a_phone_number(monkeypatch, kind, part, fields):
    bodies = []
    robot = webhook_for(kind(key_env="KEY", base_url="http://127.0.0.1:1"), {"KEY": "0123456789abcdef"})
    monkeypatch.setattr(robot, "_call", lambda _url, body, *_, **__: bodies.append(body))
    monkeypatch.setattr("ciuic.supervisor.notify.webhooks.send", lambda *_: SimpleNamespace(errcode=0))
    robot.send(AlertText(text="text", title="title", mentions=("oncall", "0123")))
    assert [bodies[0][part][name] for name in fields] == [["oncall", "0123"], ["0123"]]
