"""Real agents under a Python without conda's missing functions, and with faults in their evidence, metrics and logs."""

import os
import signal
from collections import Counter

import pytest

from ciuic.agent import containment
from ciuic.formats.protocol.control import Order, OrderKind
from ciuic.formats.protocol.evidence import read_evidence
from ciuic.slurm import local_jobs
from ciuic.states import ControlPhase
from ciuic.system.process_tree import read_process
from tests.standin import expected_losses
from tests.trials import alive, config_of
from tests.waiting import wait_for

CONDA_LACKS = ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal"))
LIKE_CONDA = "import os, signal\n" + "".join(
    f"vars({module.__name__}).pop({name!r}, None)\n" for module, name in CONDA_LACKS
)
PATIENT = """
import sys
if "ciuic.agent" in sys.orig_argv:
    from ciuic.agent.diagnostics import collector_client
    collector_client.DEEP_S = 60.0  # a loaded machine needs longer than a recovery may wait
"""
# Each of these raises in the agent, and the part that reports it.
FAULTS = {
    "diagnostics.collector_client:Child": "evidence",
    "diagnostics.gpu_monitor_client:GpuMonitor._read": "GPU monitor",
    "workers.activity:ActivityMeter.poll": "activity",
    "workers.worker:Watched.spent": "phase times",
    "workers.oom:MemoryWatch._kills": "out-of-memory counter",
    "command.ranks.loss_curve:LossCurve.note": "loss curve",
    "command.ranks.transcript:Transcript.add": "transcript",
    "command.progress.log_lines:LogProgress.read": "progress in the output",
}
BREAK = """
import functools, importlib, sys
def fail(*arguments, **options):
    raise ZeroDivisionError("injected")
if "ciuic.agent" in sys.orig_argv:
    for fault in {faults!r}:
        module, _, path = fault.partition(":")
        *owners, name = path.split(".")
        owner = functools.reduce(getattr, owners, importlib.import_module(f"ciuic.agent.{{module}}"))
        getattr(owner, name)
        setattr(owner, name, fail)
"""


@pytest.fixture
def at_start_up(tmp_path, monkeypatch):
    """Run this code at the start of every Python process of the job."""

    def install(code: str) -> None:
        (tmp_path / "site").mkdir()
        (tmp_path / "site/sitecustomize.py").write_text(code)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)

    return install


def dump(trial) -> None:
    trial.order(ControlPhase.PREPARE, orders=(Order(id="o-1", kind=OrderKind.DUMP),))
    wait_for(lambda: "o-1" in trial.beat("0").orders_done or trial.state.state.ended, what=trial.log)
    assert trial.state.state.alive, trial.log()


def test_dump_and_cancel_work_under_condas_python(held, at_start_up, monkeypatch):
    at_start_up(LIKE_CONDA + PATIENT)
    for module, name in CONDA_LACKS:
        monkeypatch.delattr(module, name, raising=False)
    trial, _ = held(1)
    pid = trial.at_step(0, 1).pid
    dump(trial)
    found = read_evidence(trial.run.attempt(1).evidence(1) / "o-1", "0")
    assert [worker.pid for worker in found.workers] == [pid]
    trial.queue.cancel(trial.job, force=True)
    wait_for(lambda: not alive(pid), what="the worker's end")


def test_a_run_restarts_and_completes_while_all_evidence_and_metrics_fail(held, at_start_up, gpus):
    at_start_up(BREAK.format(faults=list(FAULTS)))
    trial, gate = held(2, job={"gpus_per_node": 1})
    dump(trial)
    gate.kill()
    wait_for(trial.exits, what=trial.log)
    trial.in_place(2, ("0",))
    trial.end()
    assert trial.beat("0").done_code == 0, trial.log()
    assert trial.losses() == expected_losses(30)
    reports = [line.partition("| ")[2] for line in trial.log().splitlines() if "injected" in line]
    assert Counter(line.partition(" failed")[0] for line in reports) == Counter(FAULTS.values())


@pytest.mark.slow
def test_a_log_that_cannot_be_written_is_reported_in_the_heartbeat(start, at_start_up):
    at_start_up(BREAK.format(faults=["workers.output:NodeLog._follow_the_name"]))
    trial = start(config_of(run={"steps": 3}))
    trial.end()
    beat = trial.beat("0")
    assert beat.done_code == 0
    assert sum(note.startswith("node log failed (ZeroDivisionError") for note in beat.notes) == 1


def test_a_text_that_cannot_be_masked_is_withheld_and_reported_once(monkeypatch):
    monkeypatch.setattr(containment, "_failed", set())
    monkeypatch.setattr(containment, "_unreported", [])
    mask, told = containment.or_withheld(lambda text: str(int(text))), []
    assert [mask(text) for text in ("7", "secret", "other")] == ["7", *["(withheld: masking failed)"] * 2]
    containment.report_failures(told.append)
    assert [text.args["part"] for text in told] == ["masking"]


@pytest.mark.parametrize("kernel_has_pidfd", [True, False])
def test_a_pid_that_changes_hands_during_the_check_is_not_signalled(monkeypatch, request, kernel_has_pidfd):
    """The process ends while its role is read; `os.kill` and /proc then see another one under its pid."""
    first, second = (request.getfixturevalue("processes").start(["sleep", "infinity"]) for _ in range(2))
    if not kernel_has_pidfd:
        monkeypatch.setattr(local_jobs, "_syscall", lambda *_: -1)
    monkeypatch.setattr(local_jobs, "_role", lambda *_: local_jobs.Role.AGENT)
    local_jobs.end(None, 1, local_jobs.Found(pid=second.pid, role=local_jobs.Role.AGENT), signal.SIGTERM)
    assert second.wait(30) == -signal.SIGTERM

    signalled = []

    def replaced(*_):
        first.kill()
        first.wait()
        monkeypatch.setattr("ciuic.system.process_tree.read_process", lambda _: read_process(1))
        monkeypatch.setattr(os, "kill", lambda *arguments: signalled.append(arguments))
        return local_jobs.Role.AGENT

    monkeypatch.setattr(local_jobs, "_role", replaced)
    local_jobs.end(None, 1, local_jobs.Found(pid=first.pid, role=local_jobs.Role.AGENT), signal.SIGTERM)
    monkeypatch.undo()
    assert not signalled
