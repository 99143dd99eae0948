"""Apprise behind the outbox, against loopback servers."""

import json
import logging
import sys
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from apprise.plugins.custom_json import NotifyJSON
from apprise.plugins.slack import NotifySlack

from ciuic.config import ConfigError, parse
from ciuic.config.receivers import in_effect, urls
from ciuic.formats.journal import events as ev
from ciuic.supervisor.core.alerting.outbox import addressed
from ciuic.supervisor.notify.probe import try_receivers
from ciuic.system.masking import mask
from ciuic.system.secrets import is_secret
from tests.ports import free_port
from tests.supervisor.notify.test_dispatcher import Office
from tests.supervisor.runs import config_of
from tests.supervisor.smtp import SmtpServer
from tests.waiting import wait_for

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # Apprise imports it

TOKEN = "TIiajkdnlazkcOXrIdevi7F"
SLACK = f"slack://T1JJ3T3L2/A1BRTD4JD/{TOKEN}"
HOSTILE = "<!channel> <@U1> @everyone <b>x</b> <http://example.org|click> *bold*"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        value = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.statuses.pop(0) if self.server.statuses else 200
        if status == 200:
            self.server.values.append(value)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(b"ok" if status == 200 else self.path.encode())

    def log_message(self, *_) -> None:
        pass


@pytest.fixture
def web(monkeypatch):
    """Takes JSON at `url`, and stands in for Slack."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.values, server.statuses = [], []
        server.url = f"json://127.0.0.1:{server.server_port}/{TOKEN}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(NotifySlack, "webhook_url", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def smtp():
    with SmtpServer() as server:
        yield server


@pytest.fixture
def office(root, robot, monkeypatch, caplog, capfd):
    monkeypatch.setenv("CIUIC_LANG", "en")
    caplog.set_level(logging.DEBUG)
    seen: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: seen.append(record.getMessage())
    logging.getLogger().addHandler(handler)
    made = Office(root, robot, key="")
    yield made
    logging.getLogger().removeHandler(handler)
    made.close()
    shown = made.written + "".join(seen) + "".join(capfd.readouterr())
    assert TOKEN not in shown
    assert SmtpServer.password not in shown


def queue(office: Office, url: str, text: str = "[ciuic] r: crash\nwhy") -> None:
    office.environment["CIUIC_APPRISE_URL"] = url
    office.book.close()
    office.open()
    alert = ev.AlertQueued(id="a", key="failure:crash", severity="critical", title={}, text={"en": text})
    receivers = in_effect(office.receivers, office.environment)
    office.book.append(replace(alert, receivers=addressed(alert, receivers)))


def command(office: Office) -> str:
    return f"ciuic explain {office.run.run_id} --root {office.run.path.parent}"


def failures(office: Office) -> list[str]:
    return [line.rpartition(": ")[2] for line in office.lines]


def test_an_email_is_plain_text_with_a_subject_and_a_closing_command(office, smtp) -> None:
    queue(office, smtp.url, "[ciuic] my_run: 崩溃\n<b>x</b>")
    office.go()
    [message] = smtp.messages
    assert (message["Subject"], message.get_content_type()) == ("[ciuic] my_run: 崩溃", "text/plain")
    assert message.get_content().splitlines() == ["<b>x</b>", command(office)]
    assert (office.book.history.alerts_sent, office.lines) == (1, [])


def test_output_does_not_become_html(office, smtp) -> None:
    queue(office, f"{smtp.url}&format=html", f"{HOSTILE}\n{HOSTILE}")
    office.go()
    html = smtp.messages[0].get_body(("html",)).get_content()
    assert (html.count("&lt;b&gt;x"), "<b>" in html, smtp.messages[0]["Subject"]) == (2, False, "ciuic")


@pytest.mark.parametrize("options", ["", "?blocks=yes", "?format=markdown"])
def test_output_does_not_mention_or_link_in_slack(office, web, options: str) -> None:
    queue(office, SLACK + options, f"{HOSTILE}\n{HOSTILE}")
    office.go()
    sent = json.dumps(web.values, ensure_ascii=False)
    assert sent.count("＜!channel") == sent.count("＠everyone") == 2
    assert "<" not in sent
    assert "ciuic explain" in sent


def test_a_retry_for_one_url_repeats_nothing_at_the_others(office, web, smtp) -> None:
    web.statuses = [503]
    queue(office, f"{smtp.url}, {web.url}")
    office.go()
    assert (len(smtp.messages), web.values, failures(office)) == (1, [], ["HTTP status 503"])
    assert list(office.book.history.outbox) == ["apprise:CIUIC_APPRISE_URL#2/a"]
    office.go(61)
    assert (len(smtp.messages), len(web.values), office.book.history.outbox) == (1, 1, {})
    assert web.values[0]["title"] == "(may be a repeat) [ciuic] r: crash"
    assert web.values[0]["type"] == "failure"


@pytest.mark.parametrize(("status", "kept"), [(429, True), (500, True), (404, False)])
def test_only_temporary_http_errors_are_retried_without_end(office, web, status: int, kept: bool) -> None:
    web.statuses = [status] * 7
    queue(office, web.url, "title\nerror=418")
    for _ in range(7):
        office.go(61)
    assert (bool(office.book.history.outbox), failures(office)) == (kept, [f"HTTP status {status}"])


@pytest.mark.parametrize(
    ("verb", "code", "kept"), [("AUTH", 535, False), ("RCPT", 550, False), ("RCPT", 451, True)]
)
def test_only_temporary_smtp_errors_are_retried_without_end(office, smtp, verb, code, kept) -> None:
    smtp.replies[verb] = f"{code} no {smtp.password}"
    queue(office, smtp.url)
    for _ in range(7):
        office.go(61)
    assert (bool(office.book.history.outbox), failures(office)) == (kept, [f"SMTP status {code}"])


@pytest.mark.usefixtures("web")
def test_a_server_that_is_down_is_waited_for(office) -> None:
    queue(office, f"json://127.0.0.1:{free_port()}/{TOKEN}")
    for _ in range(7):
        office.go(61)
    assert (len(office.book.history.outbox), failures(office)) == (1, ["Connection refused"])


def test_an_invalid_url_is_given_up_and_not_shown(office) -> None:
    queue(office, f"nosuchservice://{TOKEN}")
    office.go()
    assert (office.book.history.outbox, failures(office)) == ({}, ["Apprise does not accept this URL"])


def test_a_slow_server_does_not_block_the_supervisor(office, smtp) -> None:
    smtp.open.clear()
    queue(office, smtp.url)
    office.mail.deliver(office.book, office.receivers, office.now)
    wait_for(smtp.connected.is_set)
    office.mail.deliver(office.book, office.receivers, office.now + 61)
    assert (office.mail.busy, smtp.messages) == (True, [])
    smtp.open.set()
    office.mail.wait(30)
    assert (office.book.history.alerts_sent, len(smtp.messages)) == (1, 1)


def test_a_service_for_short_messages_gets_the_command(office, web, monkeypatch) -> None:
    monkeypatch.setattr(NotifyJSON, "body_maxlen", 400)
    queue(office, web.url, "title\n" + "x" * 1500)
    office.go()
    assert len(web.values[0]["message"]) <= 400
    assert web.values[0]["message"].endswith(f"x …\n{command(office)}")


def test_a_silence_holds_it_back(office, web) -> None:
    queue(office, web.url)
    office.book.append(ev.AlertsSilenced(by="me", until=office.now + 100))
    office.go()
    assert (web.values, office.mail.held(office.book, office.receivers, office.now)) == ([], True)
    office.go(101)
    assert len(web.values) == 1


def test_every_url_gets_the_digest() -> None:
    configured = config_of(alerts={"apprise": {"digest": "09:00"}}).alerts.receivers
    receivers = in_effect(configured, {"CIUIC_APPRISE_URL": "a://1 b://2"})
    digest = ev.AlertQueued(
        id="d", key="digest:1", severity="info", title={}, text={}, receivers=(configured[0].name,)
    )
    assert addressed(digest, receivers) == ("apprise:CIUIC_APPRISE_URL", "apprise:CIUIC_APPRISE_URL#2")


def test_a_missing_extra_is_reported_with_its_install_command(office, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "apprise", None)
    queue(office, f"json://127.0.0.1:1/{TOKEN}")
    office.go()
    [trial] = try_receivers(office.receivers, office.environment)
    assert not office.book.history.outbox
    for said in (trial.reason, *office.lines):
        assert "pip install" in said
        assert "[apprise]" in said
    assert "export" not in trial.hint


def test_urls_may_contain_commas_and_spaces() -> None:
    assert urls(" a://x?to=1,2&from=A B,\nb://y c://z,") == ["a://x?to=1,2&from=A B", "b://y", "c://z"]


def test_the_variable_counts_as_a_secret() -> None:
    assert is_secret("CIUIC_APPRISE_URL", SLACK)
    assert mask(f"CIUIC_APPRISE_URL={SLACK}") == "CIUIC_APPRISE_URL=***"


def test_settings_that_apprise_cannot_follow_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"mention.*does not apply to Apprise"):
        parse(
            {"alerts": {"apprise": {"mention": ["@all"]}}}, source="t", bases=(), only=frozenset({"alerts"})
        )
