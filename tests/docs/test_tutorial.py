"""The tutorial's commands run as written and print the lines that it shows."""

import os
import re
import signal
import subprocess
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.commands import run_ciuic
from tests.docs.pages import blocks
from tests.ports import free_port
from tests.waiting import wait_for

# What differs between two runs, and what stands for it.
VARIABLE = {
    r"tiny-\d{8}t\d{6}-[0-9a-f]{4}": "RUN",
    r"/[\w./-]+/runs": "ROOT",
    r"[▁-█]+": "CURVE",
    r"\d+([.,]\d+)*": "N",
    r"N (s|min|h)\b|N (秒|分钟|小时)": "TIME",
    r"\bsteps\b": "step",
    r"data|forward|backward|optimizer|save|evaluate|读取数据|前向|反向|优化器|保存|验证": "PHASE",
    r" +": " ",
}


def lines(text):
    for pattern, name in VARIABLE.items():
        text = re.sub(pattern, name, text)
    return Counter(line.strip() for line in text.splitlines() if line.strip())


def missing(shown, printed):
    """The page's lines that were not printed. A loaded machine may print more, or in another order."""
    assert shown.strip()
    return list(lines(shown) - lines(printed))


def shell(commands):
    return subprocess.check_output(["bash", "-ec", commands], text=True, stderr=subprocess.STDOUT)


def eventually(shown, read):
    wait_for(lambda: not missing(shown, read()), 120, lambda: (missing(shown, read()), read()), every_s=1)


@contextmanager
def terminal(commands, log):
    with log.open("w") as file:
        process = subprocess.Popen(
            ["bash", "-ec", commands], stdout=file, stderr=file, start_new_session=True
        )
    try:
        yield log
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        process.wait()


def test_only_the_variable_parts_of_a_line_may_differ():
    shown = "Resumed at step 40, from memory"
    assert not missing(shown, "Resumed at step 7, from memory")
    assert missing(shown, "Resumed at step 40, from disk")
    assert missing(f"{shown}\n{shown}", shown)


@pytest.mark.train
@pytest.mark.usefixtures("checkout")
@pytest.mark.parametrize("language", ["en", pytest.param("zh", marks=pytest.mark.slow)])
def test_the_tutorial_prints_what_it_shows(language, monkeypatch):
    monkeypatch.setenv("CIUIC_LANG", language)
    page, port = f"docs/{language}/tutorial.md", str(free_port())
    [receiver] = blocks(page, "python")
    Path("receiver.py").write_text(receiver.replace("8765", port))
    receive, supervise, submit, status, kill, status_again, explain, pause = blocks(page)
    submitted, training, alerted, recovered, explained, paused = blocks(page, "text")
    with (
        terminal(receive, Path("alerts.log")) as alerts,
        terminal(supervise.replace("8765", port), Path("supervisor.log")) as log,
    ):
        wait_for(log.read_text, what="the supervisor's first line")
        try:
            assert not missing(submitted, shell(submit))
            wait_for(lambda: any(path.stat().st_size for path in Path("runs").glob("*/metrics/*")), 200)
            eventually(training, lambda: shell(status))
            shell(kill)
            eventually(alerted, alerts.read_text)
            eventually(recovered, lambda: shell(status_again))
            eventually(explained, lambda: shell(explain))
            assert not missing(paused, shell(pause))
        finally:
            run_ciuic("cancel", "tiny")
