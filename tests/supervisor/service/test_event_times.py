"""Real jobs that run while no supervisor does: when their events are shown, and what their faults cost."""

import json
import re
import sys
import time
from datetime import datetime

import pytest

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.supervisor.dashboard.history import incident_rows, past
from ciuic.supervisor.report.page import page
from ciuic.supervisor.view.load import read
from ciuic.supervisor.view.run_view import view_of
from tests.waiting import wait_for

LOGGING = """
import gate
for step in range(1, 7):
    print(f" iteration {step}/ 6 | lm loss: 1.0 |", flush=True)
    gate.reach(step)
"""


def report(harness, run) -> dict:
    return json.loads(harness.ciuic("report", run.id, "--json").stdout)


def story(harness, run) -> list[tuple[float, str]]:
    lines = json.loads(harness.ciuic("explain", run.id, "--json").stdout)["story"]
    return [(datetime.fromisoformat(line[:20]).timestamp(), line[22:]) for line in lines]


def told_at(told, words: str) -> float:
    return next(at for at, sentence in told if words in sentence)


def dashboard(run) -> dict:
    reading = read(run, time.time(), time.monotonic(), slurm=None)
    view = view_of(reading, time.time(), supervised=False)
    return past(view, reading.events) | {"incidents": incident_rows(view)}


def test_a_job_that_completes_without_a_supervisor_keeps_its_times(harness):
    run, gate = harness.standin_at(1, "--save-time=0.02", steps=20)  # each save has a time of its own
    stepped = time.time()
    gate.open()
    wait_for(lambda: not run.alive())
    over = time.time()

    def check() -> None:
        facts = report(harness, run)
        [generation] = facts["attempts"][0]["generations"]
        assert generation["went_at"] <= generation["resumed_at"] < stepped
        saved = [item["at"] for item in facts["checkpoints"]]
        assert len(set(saved)) == 4
        assert generation["resumed_at"] < min(saved) < max(saved) <= facts["state_at"] < over
        assert run.status()["since"] < over
        told = story(harness, run)
        assert told == sorted(told, key=lambda line: line[0])
        assert told_at(told, "started (nodes") == int(generation["went_at"])
        assert dashboard(run.directory)["life"]["work"]["1 queue"][2] == pytest.approx(
            generation["went_at"], abs=0.01
        )

    check()
    harness.ciuic("supervise", "--until-done")
    check()
    assert report(harness, run)["attempts"][0]["ended_at"] < over


def test_a_script_that_only_logs_is_shown_to_have_trained_from_its_first_step(harness):
    (harness.project / "train.py").write_text(LOGGING)
    gate = harness.gate(1)
    run = harness.run(sys.executable, "train.py")
    assert [item.base_url for item in read_resolved(run.directory.config).alerts.wecom] == [harness.bot.url]
    run.wait_at(gate)
    stepped = time.time()
    gate.open()
    wait_for(lambda: not run.alive())
    harness.ciuic("supervise", "--until-done")
    [generation] = report(harness, run)["attempts"][0]["generations"]
    assert generation["resumed_at"] < stepped
    assert generation["first_step"] <= 1


def test_a_crash_keeps_its_time_and_costs_the_same_everywhere(harness):
    run = harness.standin("--step-time=0.1", "--save-every=10", "--fail-once-at=18", steps=30)
    wait_for(lambda: any(worker.exit_code for worker in run.workers().values()))
    crashed = time.time()
    wait_for(lambda: max(worker.exit_age_s for worker in run.workers().values()) > 2)
    harness.supervise()
    run.wait_for_end()

    facts, told = report(harness, run), story(harness, run)
    [fault] = facts["faults"]
    assert told_at(told, "RuntimeError") <= fault["at"] < crashed
    assert told == sorted(told, key=lambda line: line[0])
    [incident] = dashboard(run.directory)["incidents"].values()
    assert incident["at"] == fault["at"]

    assert fault["repeated_s"] > 0.5
    assert fault["lost_s"] == pytest.approx(facts["effective_time"]["lost_s"], abs=0.001)
    lost = f"{fault['lost_s']:.1f}"
    alerted = wait_for(lambda: re.search(r"时间损失：([\d.]+) 秒", "".join(harness.bot.texts())))
    assert alerted[1] == lost == str(incident["lost_s"])
    assert any(f"{lost} s lost" in sentence for _, sentence in told)
    assert f">{lost} s<" in page(facts, "en")


@pytest.mark.parametrize("crashes_again", [False, True])
def test_a_restart_ends_at_its_first_step_although_the_supervisor_was_down(harness, crashes_again):
    run, gate = harness.standin_at(7)
    starting = harness.gate(0, "start")
    first, early, late = map(harness.gate, (11, 12, 22))
    supervisor = harness.supervise()
    run.settle()
    gate.kill()
    run.wait_at(starting, ranks=2)
    supervisor.kill()
    supervisor.wait()
    starting.open()
    run.wait_at(first, ranks=2)  # an agent notices a completed step by the change between two heartbeats
    first.open()
    run.wait_at(early, ranks=2)
    stepped = time.time()
    early.open()
    run.wait_at(late, ranks=2)
    if crashes_again:
        harness.gate(30)
        late.kill()
    harness.supervise()
    wait_for(lambda: len(run.events(ev.Recovered)) == 1 + crashes_again)
    fault = report(harness, run)["faults"][0]
    assert fault["at"] + fault["restart_s"] < stepped
