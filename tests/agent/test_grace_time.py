"""What SIGTERM means to an agent, and to the programs below it."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.decide import AGREE_S, SETTLE_S, TERMINATED, Leave, Save, Stage, Wait, decide
from ciuic.agent.identity import Identity
from ciuic.agent.termination import Termination
from ciuic.agent.wakeup import Wake
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch.shell import DETECT_GRACE, exit_trap
from ciuic_progress import SIGTERM_DELAY_VARIABLE
from tests.agent.test_decide import at, peer
from tests.waiting import wait_for

TOLD = {"1": replace(peer(), signal="TERM")}


@pytest.mark.parametrize(
    ("changes", "action"),
    [
        ({"sigterm_s": 0.1}, Wait),
        ({}, Save),
        ({"sigterm_s": 500.0}, Save),
        ({"peers": {"1": peer()}}, Wait),
        ({"peers": {"1": peer()}, "sigterm_s": AGREE_S + 1}, Leave),
        ({"peers": {"1": replace(TOLD["1"], done_code=TERMINATED)}}, Leave),
        ({"terminated": True}, Leave),
        ({"codes": (-signal.SIGTERM,), "sigterm_s": 0.1}, Leave),
        ({"stage": Stage.CLEARING}, Leave),
        ({"stage": Stage.READY, "go": None}, Leave),
    ],
)
def test_an_agent_saves_only_if_all_got_sigterm_and_the_job_goes_on(changes, action) -> None:
    found = decide(at(**({"sigterm_s": SETTLE_S, "peers": TOLD} | changes)))
    assert isinstance(found, action)
    assert action is not Leave or found.code == TERMINATED


def with_slurm(tmp_path, script: str, **outputs: str) -> subprocess.Popen:
    for name, text in outputs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "SLURM_JOB_ID": "12", "SLURM_JOB_PARTITION": "p"}
    return subprocess.Popen(
        ["bash", "-c", script], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def test_a_cancel_reaches_the_agents_through_the_batch_shell(tmp_path) -> None:
    place = RunDir(path=tmp_path / "one's run").attempt(1)
    place.submission.mkdir(parents=True)
    me = Identity(node="n1", index=0, job_id="12", restart=0, host="n1", local=False)
    termination, wake = Termination(place, me), Wake()
    wake.terminated = True
    script = "\n".join([*exit_trap(str(place.submission)), "sh -c 'echo started; read line'", ":"])
    with with_slurm(tmp_path, script) as shell:
        shell.stdout.readline()
        termination.poll(1.0, wake, {})
        assert (termination.signal, termination.final) == ("TERM", False)
        # bash can miss a signal that arrives just before it starts to wait.
        wait_for(lambda: "S (sleeping)" in Path(f"/proc/{shell.pid}/status").read_text())
        shell.terminate()
        shell.wait(30)
    termination.poll(2.0, wake, {})
    assert termination.final


@pytest.mark.parametrize(
    ("end", "completed", "result"),
    [
        ("(exit 75)", False, 75),
        ("(exit 1)", False, 1),
        ("kill $$", False, -signal.SIGTERM),
        ("(exit 137)", True, 0),
        ("kill $$", True, 0),
        ("(exit 77)", True, 77),
    ],
)
def test_the_batch_script_succeeds_if_the_run_has_completed(tmp_path, end, completed, result) -> None:
    place = RunDir(path=tmp_path).attempt(1)
    place.submission.mkdir(parents=True)
    if completed:
        place.completed.touch()
    with with_slurm(tmp_path, "\n".join([*exit_trap(str(place.submission)), end])) as shell:
        assert shell.wait(30) == result


@pytest.mark.parametrize(
    ("scontrol", "delays"),
    [
        ("echo 'PreemptType   = preempt/partition_prio'; echo ' GraceTime=0 Hidden=NO'", False),
        ("echo ' GraceTime=60 Hidden=NO'", True),
        ("echo 'PreemptType   = preempt/qos'", True),
        ("exit 1", True),
    ],
)
def test_sigterm_is_delayed_only_where_a_grace_time_is_possible(tmp_path, scontrol, delays) -> None:
    with with_slurm(tmp_path, f"{DETECT_GRACE}; printenv", scontrol=scontrol) as shell:
        assert (SIGTERM_DELAY_VARIABLE in shell.stdout.read()) is delays


PROGRAM = """
import os, signal, sys, threading, time, ciuic_progress
expired = threading.Event()
class Request:
    def __bool__(self):
        expired.set()
        return sys.argv[1] == "asked"
ciuic_progress.StopFlag.listen().requested = Request()
if (child := os.fork()) == 0:
    os._exit(signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
assert os.waitpid(child, 0)[1] == 0
os.kill(os.getpid(), signal.SIGTERM)
print("alive", flush=True)
expired.wait()
while sys.argv[1] != "asked":
    time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("delay", "save", "result"),
    [
        ("1", "asked", (0, "alive\n")),
        ("1", "no", (-signal.SIGTERM, "alive\n")),
        ("", "asked", (-signal.SIGTERM, "")),
    ],
)
def test_a_program_outlives_sigterm_only_to_save(delay, save, result) -> None:
    environment = os.environ | {SIGTERM_DELAY_VARIABLE: delay}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, save],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == result, done.stderr


def test_the_delay_of_sigterm_has_its_thread_running_before_the_program_can_exit():
    """Before Python 3.11.6, a thread that first runs after the interpreter has ended crashes the process."""
    program = """
import _thread, signal, sys, ciuic_progress
ciuic_progress.StopFlag.listen()
sys.setswitchinterval(1000)  # another thread runs only while this one waits
signal.raise_signal(signal.SIGTERM)
print(_thread._count())
"""
    environment = os.environ | {SIGTERM_DELAY_VARIABLE: "1000"}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, timeout=60) == b"1\n"
