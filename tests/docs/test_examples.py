"""The manual's commands and Python examples that need no running job, on a stored run."""

import re
import shlex
import shutil

import pytest

from tests.docs.examples import CHEAP, NOT_RUN, SLOW, WALKTHROUGHS, commands
from tests.docs.pages import ROOT, block, blocks, command_line
from tests.webhook_server import Robot

RUN = "up-20261201t032014-df00"


def succeeds(line, capsys):
    with pytest.raises(SystemExit) as ended:
        command_line().main(shlex.split(re.sub("RUN|today|yesterday", RUN, line), comments=True)[1:], "ciuic")
    output = capsys.readouterr()
    assert not ended.value.code, (line, output)
    assert output.out, line


@pytest.fixture(autouse=True)
def project(checkout, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(checkout / "cache"))
    shutil.copytree(ROOT / "tests/data/written-before/0.1.0", checkout / "runs" / RUN)
    (checkout / "job.toml").write_text(block("docs/en/report-progress.md", "[job]", "toml"))
    (checkout / "train.py").write_text(block("docs/en/report-progress.md", "StopFlag", "python"))


@pytest.mark.parametrize(
    "pattern", [pytest.param(CHEAP, id="cheap"), pytest.param(SLOW, id="slow", marks=pytest.mark.slow)]
)
def test_commands_succeed(pattern, capsys, checkout):
    logs = checkout / "runs" / RUN / "attempts/0001/logs"
    logs.mkdir(exist_ok=True)
    (logs / "0.log").write_text("stored runs have no logs\n")
    (checkout / "slurm-1001.out").write_text("ModuleNotFoundError: No module named 'flash_attn'\n")
    for line in commands(pattern):
        succeeds(line, capsys)


def test_the_test_alert_arrives(capsys, monkeypatch):
    [line] = commands("alert-test")
    with Robot() as bot:
        monkeypatch.setenv("CIUIC_WECOM_KEY", bot.key)
        succeeds(f"{line} --set alerts.wecom.base_url={bot.url}", capsys)
        assert len(bot.messages) == 1


def test_every_command_is_run_or_listed_with_a_reason():
    covered = {line for pattern in (CHEAP, SLOW, "alert-test", *NOT_RUN) for line in commands(pattern)}
    assert not set(commands()) - covered - set("".join(WALKTHROUGHS.values()).splitlines())


def test_python_api_examples(capsys):
    for example in blocks("docs/en/python-api.md", "python"):
        exec(example.replace("RUN", RUN), {})
    assert capsys.readouterr().out.splitlines() == ["12", "4", "running", "132", "[True, True, True]"]


def test_the_loop_with_keep_runs_without_an_agent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(block("docs/en/resume-your-script.md", "keep", "python"), names)
    assert (names["state"].step, names["loss"].item() < 0.01) == (1000, True)
    assert not (tmp_path / "ciuic-checkpoints").exists()
