"""One variable turns on its receiver."""

import os
from dataclasses import replace

import pytest

from ciuic.config.receivers import in_effect
from ciuic.formats.journal import events as ev
from ciuic.supervisor.view.status import held_back
from tests.commands import run_ciuic
from tests.supervisor.notify.test_dispatcher import Office, _alert
from tests.supervisor.robots import DingTalkRobot, FeishuRobot, JsonServer
from tests.supervisor.runs import config_of
from tests.supervisor.smtp import SmtpServer
from tests.waiting import wait_for

ALL = ("CIUIC_WECOM_KEY", "CIUIC_FEISHU_KEY", "CIUIC_DINGTALK_KEY", "CIUIC_WEBHOOK_URL", "CIUIC_APPRISE_URL")


@pytest.mark.parametrize(
    ("alerts", "variables", "expected"),
    [
        ({}, (), ["wecom zh"]),
        ({}, ALL[:1], ["wecom zh"]),
        ({}, ALL[3:4], ["webhook en"]),
        ({}, ALL, ["wecom zh", "feishu en", "dingtalk en", "webhook en", "apprise en"]),
        ({"wecom": {"language": "en"}}, ALL[:2], ["wecom en", "feishu en"]),
        ({"wecom": {"language": "zh"}}, ALL[1:2], ["feishu en"]),
        ({"wecom": []}, ALL, []),
        ({"wecom": {"key_env": "TEAM"}}, ALL, ["wecom zh"]),
        ({"webhook": {}}, ALL, ["webhook zh"]),
        ({"apprise": {}}, ALL, ["apprise en"]),
        ({"apprise": {"language": "zh"}}, ALL, ["apprise zh"]),
    ],
)
def test_which_receivers_are_on_and_in_which_language(alerts, variables, expected) -> None:
    environment = dict.fromkeys(ALL, " ") | dict.fromkeys(variables, "x://y")
    found = in_effect(config_of(alerts=alerts).alerts.receivers, environment, "en")
    assert [f"{receiver.service} {receiver.language}" for receiver in found] == expected


@pytest.mark.parametrize(
    ("server", "variable", "path"),
    [
        (JsonServer, "CIUIC_WEBHOOK_URL", "/in/"),
        (FeishuRobot, "CIUIC_FEISHU_KEY", "/open-apis/bot/v2/hook/"),
        (DingTalkRobot, "CIUIC_DINGTALK_KEY", "/robot/send?access_token="),
    ],
)
def test_alert_test_needs_only_the_variable(server, variable: str, path: str) -> None:
    with server() as robot:
        environment = os.environ | {variable: robot.url + path + robot.key, "CIUIC_LANG": "en"}
        done = run_ciuic("alert-test", env=environment)
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.endswith(f":{variable}: delivered\n")
        assert run_ciuic("alert-test", "--lang", "zh", env=environment).returncode == 0
        assert ["测试消息" in text for text in robot.texts()] == [False, True]


def test_without_any_variable_all_are_named() -> None:
    done = run_ciuic("alert-test")
    assert done.returncode == 1
    assert all(name in done.stdout for name in ALL)


def test_the_variables_do_not_reach_a_job_even_if_it_asks_for_them(harness, tmp_path) -> None:
    variables = dict.fromkeys(ALL[1:], "hidden-value")
    seen = tmp_path / "seen"
    options = ("--executor", "local", "--root", harness.root.path, "--set", f"job.export={list(ALL[1:])}")
    done = run_ciuic(
        "run",
        *options,
        "--",
        "sh",
        "-c",
        "env > part; mv part seen",
        env=os.environ | variables,
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr
    wait_for(seen.exists)
    for path in (seen, *harness.root.path.rglob("environment.json")):
        assert "hidden-value" not in path.read_text()


def test_a_stored_run_alerts_through_variables_that_only_the_supervisor_has(harness) -> None:
    run = harness.standin(steps=5)
    with JsonServer() as hook, SmtpServer() as smtp:
        variables = {"CIUIC_WECOM_KEY": "", "CIUIC_WEBHOOK_URL": hook.address, "CIUIC_APPRISE_URL": smtp.url}
        assert harness.supervise("--until-done", "--lang", "zh", **variables).wait(120) == 0
        [text], [mail] = hook.texts(), smtp.messages
    assert "完成" in text.splitlines()[0]
    assert mail["Subject"] == text.splitlines()[0]
    assert text.endswith(f"\nciuic status {run.id} --root {harness.root.path}")
    assert "CIUIC_WECOM_KEY" not in harness.log.read_text() + run.directory.journal.read_text()
    alerts = run.status()["alerts"]
    assert (alerts["sent"], alerts["pending"], alerts["failed"], alerts["off"]) == (2, 0, 0, False)
    for path in (harness.log, *harness.root.path.rglob("*")):
        data = path.read_bytes() if path.is_file() else b""
        assert hook.key.encode() not in data
        assert smtp.password.encode() not in data


def test_status_knows_what_is_held_back_without_the_supervisors_variables(root, robot) -> None:
    office = Office(root, robot)
    office.book.append(replace(_alert("a"), receivers=("webhook:CIUIC_WEBHOOK_URL",)))
    office.book.append(ev.AlertsSilenced(by="me", until=office.now + 100))
    assert held_back(office.book.history, office.receivers, office.now).until == office.now + 100
    office.close()


@pytest.mark.parametrize("language", ["en", "zh"])
def test_a_service_gets_the_language_and_is_told_of_the_variable_in_use(tmp_path, language: str) -> None:
    environment = os.environ | {"CIUIC_WEBHOOK_URL": "http://127.0.0.1:1/hidden"}
    arguments = ("--root", tmp_path, "--destdir", tmp_path, "--lang", language)
    done = run_ciuic("service", "install", *arguments, env=environment)
    assert ("CIUIC_WEBHOOK_URL=..." in done.stdout, "WECOM" in done.stdout) == (True, False)
    [unit] = tmp_path.rglob("*.service")
    assert f'Environment="CIUIC_LANG={language}"' in unit.read_text()
    assert "hidden" not in unit.read_text() + done.stdout
