"""The manual's commands and Python examples that need no running job, on a stored run."""

import re
import shlex
import shutil

import pytest

from tests.docs.pages import GUIDES, ROOT, block, blocks, command_line

RUN = "up-20261201t032014-df00"
CHEAP = r"status|explain|logs|report|replay|checkpoints|check (configs/tiny|job.toml)|submit .*--dry-run"
SLOW = r"simulate|bench read|trainer fit"


def commands(pattern):
    lines = {line for page in GUIDES for body in blocks(page) for line in body.splitlines()}
    found = sorted(line for line in lines if re.match(f"ciuic ({pattern})", line))
    assert found, pattern
    return found


@pytest.fixture(autouse=True)
def project(checkout, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(checkout / "cache"))
    shutil.copytree(ROOT / "tests/data/written-before/0.1.0", checkout / "runs" / RUN)
    (checkout / "job.toml").write_text(block("docs/en/custom-script.md", "[job]", "toml"))
    (checkout / "train.py").write_text(block("docs/en/custom-script.md", "StopFlag", "python"))


@pytest.mark.parametrize(
    "pattern", [pytest.param(CHEAP, id="cheap"), pytest.param(SLOW, id="slow", marks=pytest.mark.slow)]
)
def test_commands_succeed(pattern, capsys, checkout):
    logs = checkout / "runs" / RUN / "attempts/0001/logs"
    logs.mkdir(exist_ok=True)
    (logs / "0.log").write_text("stored runs have no logs\n")
    for line in commands(pattern):
        with pytest.raises(SystemExit) as ended:
            command_line().main(shlex.split(line.replace("RUN", RUN), comments=True)[1:], "ciuic")
        output = capsys.readouterr()
        assert not ended.value.code, (line, output)
        assert output.out, line


def test_python_api_examples(capsys):
    for example in blocks("docs/en/python-api.md", "python"):
        exec(example.replace("RUN", RUN), {})
    assert capsys.readouterr().out.splitlines() == ["12", "4", "running", "132", "[True, True, True]"]
