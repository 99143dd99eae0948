"""What one look says: `status` and `explain` have seen no beat move."""

import os
import time
from contextvars import copy_context

import pytest
from typer.testing import CliRunner

from ciuic.cli.main import application
from ciuic.config import dump
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal
from ciuic.formats.protocol.control import Control, Go, create_go, write_control
from ciuic.formats.protocol.exits import WorkerExit, write_exits
from ciuic.formats.protocol.heartbeat import Heartbeat, HeartbeatFile, WorkerHeartbeat
from ciuic.messages import localize
from ciuic.states import AgentPhase, ControlPhase, Phase, RunState, VerdictKind
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.view.effective_state import coming
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.load import Reading, read
from ciuic.supervisor.view.run_view import view_of
from ciuic.supervisor.view.unmanaged import shown_by_files
from tests.codes import has
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.view.outputs import header_of

NODES = ("n0", "n1")


@pytest.fixture(autouse=True)
def no_slurm(monkeypatch) -> None:
    """The cluster of other tests may still be up, and would say that it does not know this run's job."""
    monkeypatch.delenv("SLURM_CONF", raising=False)


@pytest.fixture
def run(root):
    """A Slurm run of two nodes that trained, as a supervisor recorded it."""
    made = bare_run(root, config=config_of(job={"executor": "slurm", "nodes": 2}))
    journal = Journal(made.journal, clock=time.time, epoch=0)
    journal.append(ev.AttemptIntended(attempt=1, tag="t", reason="the first attempt"))
    journal.append(ev.AttemptSubmitted(attempt=1, job_id="7"))
    journal.append(ev.StateChanged(state=RunState.RUNNING, reason="all 2 workers train"))
    journal.close()
    write_control(made, Control(attempt=1, generation=1, phase=ControlPhase.PREPARE))
    made.attempt(1).path.mkdir()
    create_go(made, Go(attempt=1, generation=1, members=NODES, master="n0", port=4000))
    made.attempt(1).resume(1).write_text('{"step": 0}')
    for rank, node in enumerate(NODES):
        worker = WorkerHeartbeat(rank=rank, local_rank=0, pid=7, step=50, phase=Phase.FORWARD)
        file = HeartbeatFile(made.attempt(1).beat(node))
        file.write(
            Heartbeat(
                node=node,
                attempt=1,
                generation=1,
                sequence=50,
                phase=AgentPhase.RUNNING,
                pid=5,
                workers=(worker,),
            )
        )
        file.close()
    return made


def _aged(run, seconds: float, *nodes: str) -> None:
    for node in nodes:
        at = time.time() - seconds
        os.utime(run.attempt(1).beat(node), (at, at))


def _reading(run) -> Reading:
    return read(run, time.time(), time.monotonic(), slurm=None)


def _look(run):
    return _reading(run).verdict


def _crashed(run) -> None:
    end = WorkerExit(rank=1, node="n1", code=1, step=50, phase=Phase.FORWARD, ended_s=9.0, ordered=False)
    write_exits(run, 1, 1, "n1", (end,))


def test_beats_of_now_are_healthy_at_one_look(run) -> None:
    assert _look(run).kind is VerdictKind.HEALTHY


def test_all_nodes_died_together_and_one_look_does_not_call_it_healthy(run) -> None:
    _aged(run, 660.0, *NODES)
    verdict = _look(run)
    assert verdict.kind is VerdictKind.UNKNOWN
    assert has(verdict.reason, "detect.all_silent", silent_s=pytest.approx(665, abs=5))
    assert verdict.reason.args["parts"][-1].code == "view.by_file_time"
    assert "心跳" in localize(verdict.reason, "zh")
    assert "beat" not in localize(verdict.reason, "zh")


def test_one_node_whose_beat_is_old_does_not_train(run) -> None:
    _aged(run, 120.0, "n1")
    verdict = _look(run)
    assert verdict.kind is VerdictKind.UNKNOWN
    assert has(verdict.reason, "detect.heartbeat_unconfirmed", nodes="n1")


def test_status_of_an_unsupervised_crash_names_the_command(run):
    def status():
        result = copy_context().run(
            CliRunner().invoke, application(), ["status", str(run.path), "--lang", "en"]
        )
        assert result.exit_code == 0
        return " ".join(result.output.split())

    assert "Next:" not in status()
    _crashed(run)
    assert "Next: nothing handles this failure" in status()
    assert "supervise --root" in status()


def test_a_crash_that_nobody_answers_says_what_a_supervisor_would_do(run) -> None:
    _crashed(run)
    reading = _reading(run)
    (order,) = [item for item in coming(reading, time.time()) if isinstance(item, do.Prepare)]
    assert order.members == NODES
    assert view_of(reading, time.time(), supervised=False).state is RunState.RUNNING  # nobody recovers it


@pytest.mark.parametrize(
    ("lang", "words"),
    [
        ("en", ("restart in place", "; once a supervisor runs: ", "supervise --root ")),
        ("zh", ("原地重启", "；需要先启动看护进程：", "supervise --root ")),
    ],
)
def test_explain_of_a_crash_that_nobody_answers_names_the_command(run, root, lang, words) -> None:
    _crashed(run)
    said = copy_context().run(
        CliRunner().invoke, application(), ["explain", run.run_id, "--root", str(root.path), "--lang", lang]
    )
    coming_next = said.stdout.splitlines()[-1]
    assert all(part in coming_next for part in words), said.stdout
    assert "n1" in said.stdout.splitlines()[-2], "the line before states the failure"


def test_the_headline_of_a_run_that_nobody_watches_is_what_the_look_shows(run) -> None:
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.append(ev.StateChanged(state=RunState.PENDING, reason="the first attempt"))
    journal.close()
    assert view_of(_reading(run), time.time(), supervised=False).state is RunState.RUNNING
    _aged(run, 20.0, *NODES)  # silent for too long, and not yet so long that a supervisor would record it
    assert view_of(_reading(run), time.time(), supervised=False).state is RunState.UNKNOWN


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"metadata": {"labels": {"ciuic.io/watchdog": "false"}}}, "ciuic cancel t-1, then ciuic resume t-1"),
        ({"supervisor": {"observe_only": True}}, "no automatic restart (observe_only)"),
    ],
)
def test_a_run_that_nobody_acts_on_is_shown_as_it_is(run, settings, advice) -> None:
    """Its journal says "pending" for ever. Page and metrics say what the look says, and of a crash what a person can do."""
    run.config.write_text(dump(config_of(job={"executor": "slurm", "nodes": 2}, **settings)))
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.append(ev.StateChanged(state=RunState.PENDING, reason="the first attempt"))
    journal.close()

    def shown() -> dict:
        look = shown_by_files(run, time.time(), time.monotonic())
        return header_of(RunSeen(run=run.run_id, history=_reading(run).history, shown=look))

    assert (shown()["state"], shown()["group"]) == ("running", "ok")
    _crashed(run)
    assert (shown()["state"], shown()["group"], shown()["left_s"]) == ("running", "bad", None)
    assert advice in shown()["next"][0]


def test_a_running_custom_script_is_not_shown_as_starting(run) -> None:
    run.attempt(1).resume(1).unlink()
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.replay()
    journal.append(ev.GenerationResumed(attempt=1, generation=1, step=10))
    journal.close()
    assert read(run, time.time(), time.monotonic(), slurm=None).verdict.kind is VerdictKind.HEALTHY
