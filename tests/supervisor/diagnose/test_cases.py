"""Short logs of many launchers, libraries and machines: whom and what an engineer would name, and where it stands."""

import tomllib
from pathlib import Path

import pytest

from ciuic.supervisor.diagnose.catalogue import load
from ciuic.supervisor.diagnose.live import diagnose_lines, the_gate
from ciuic.supervisor.diagnose.ranking import judge
from ciuic.supervisor.diagnose.scan import scan

MARK = "◀"
CASES = {
    name: case
    for path in sorted((Path(__file__).parent / "cases").glob("*.toml"))
    for name, case in tomllib.loads(path.read_text(encoding="utf-8")).items()
}


def logs_of(case):
    return case.get("logs") or {"job.log": case["log"]}


def facts_of(logs):
    scans = [
        scan([text.replace(MARK, "").encode()], file, number, load(), the_gate())
        for number, (file, text) in enumerate(logs.items())
    ]
    return judge(scans, load()).json()


@pytest.mark.parametrize("name", CASES)
def test_case(name):
    case = CASES[name]
    logs = logs_of(case)
    facts = facts_of(logs)
    marked = {
        (file, number)
        for file, text in logs.items()
        for number, line in enumerate(text.split("\n"), 1)
        if MARK in line
    }
    assert (facts["class"], facts["retry"], facts["suspect_rank"], facts["blame_node"]) == (
        case["class"],
        case.get("retry", False),
        case.get("rank"),
        case.get("node"),
    ), facts
    assert (facts["file"], facts["line"]) in (marked or {(None, None)}), facts


# What collectors of logs write before each line: kubectl, docker compose, journald, Ray, CRI.
@pytest.mark.parametrize(
    "head",
    [
        "[pod/worker-5/pytorch] ",
        "worker-5  | ",
        "(TrainWorker pid=12, ip=10.0.0.5) ",
        "2024-05-01T12:{:02d}:{:02d}.123456789Z stderr F ",
    ],
)
def test_what_a_collector_writes_before_each_line_changes_no_cause(head):
    wrong = {}
    for name, case in CASES.items():
        lines = case.get("log", "").replace(MARK, "").splitlines()
        heads = (head.format(*divmod(number, 60)) for number in range(len(lines)))
        found = diagnose_lines(tuple(before + line for before, line in zip(heads, lines, strict=True)))
        if lines and "\r" not in case["log"] and found.cause != case["class"]:
            wrong[name] = found.entry.name
    assert not wrong


@pytest.mark.slow  # every case once more
def test_a_long_healthy_run_before_the_end_changes_no_cause():
    healthy = [f"[rank{number % 4}]: step {number // 4} loss 2.{number % 10}" for number in range(400)]
    for name, case in CASES.items():
        lines = case.get("log", "").replace(MARK, "").split("\n")
        found = diagnose_lines((*healthy, *lines))
        assert "log" not in case or found.cause == case["class"], name


@pytest.mark.parametrize("clock", ["2025-01-09 10:00:00,123 ", "[2025-01-09 10:00:00] "])
def test_a_clock_before_each_line_and_the_order_of_the_files_change_nothing(clock):
    wrong = {}
    for name, case in CASES.items():
        logs = {
            file: "\n".join(clock + line if line.strip() else line for line in text.split("\n"))
            for file, text in reversed(logs_of(case).items())
        }
        facts = facts_of(logs)
        found = (facts["class"], facts["suspect_rank"], facts["blame_node"])
        if found != (case["class"], case.get("rank"), case.get("node")):
            wrong[name] = found
    assert not wrong
