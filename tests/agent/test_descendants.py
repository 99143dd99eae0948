"""No process of a command outlives a restart or a cancel, however it hides."""

import fcntl
import os
import signal
import subprocess
import sys

import pytest

from ciuic.agent.identity import Identity
from ciuic.agent.workers.job_processes import JobProcesses
from ciuic.formats.layout import RunDir
from ciuic.slurm import local_jobs
from ciuic.states import ControlPhase
from ciuic.system.process_tree import newest_first, read_process
from tests.trials import config_of
from tests.waiting import freeze, wait_for

# Every process keeps the generation's lock file open, so the lock is free only when all are gone.
HIDING = """
import fcntl, os, signal, sys, time
generation = os.environ["CIUIC_GENERATION"]
lock = os.open(f"{sys.argv[1]}/lock{generation}", os.O_CREAT | os.O_RDWR)
os.set_inheritable(lock, True)
fcntl.flock(lock, fcntl.LOCK_EX)

def stopped():
    os.kill(os.getpid(), signal.SIGSTOP)

def without_environment():
    os.execve("/bin/sleep", ["sleep", "120"], {})

def moving():
    for _ in range(6000):
        time.sleep(0.02)
        if os.fork():
            return
        os.setsid()

for hide in sys.argv[2:]:
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            globals()[hide]()
        os._exit(0)
    os.wait()
open(f"{sys.argv[1]}/hidden{generation}", "w").close()
time.sleep(120)
"""
ALL = ("stopped", "without_environment", "moving")


def hidden(start, folder, ways=ALL):
    trial = start(config_of(command=[sys.executable, "-c", HIDING, str(folder), *ways]))
    wait_for((folder / "hidden1").exists, what=trial.log)
    assert not gone(folder, 1)
    return trial


def gone(folder, generation):
    with (folder / f"lock{generation}").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def server_of(trial):
    return read_process(wait_for(lambda: trial.worker(0)).pid).parent


def test_all_are_gone_before_a_restart_and_before_the_agent_leaves(start, tmp_path):
    trial = hidden(start, tmp_path)
    trial.order(ControlPhase.PREPARE, generation=2, members=("0",))
    wait_for(lambda: trial.beat("0").ready_for == 2, what=trial.log)
    assert gone(tmp_path, 1)
    trial.in_place(2, ("0",))
    wait_for((tmp_path / "hidden2").exists, what=trial.log)
    trial.queue.cancel(trial.job, force=False)
    trial.end()
    assert gone(tmp_path, 2)


def test_all_are_gone_after_a_cancel_by_force(start, tmp_path):
    trial = hidden(start, tmp_path)
    freeze(server_of(trial))
    trial.queue.cancel(trial.job, force=True)
    wait_for(lambda: gone(tmp_path, 1), 20)


@pytest.mark.slow
def test_the_agent_ends_what_a_dead_fork_server_leaves(start, tmp_path):
    trial = hidden(start, tmp_path, ALL[:2])
    os.kill(server_of(trial), signal.SIGKILL)
    trial.in_place(2, ("0",))
    assert gone(tmp_path, 1)


@pytest.mark.slow
def test_a_cancel_ends_what_agent_and_fork_server_leave_when_killed_together(start, tmp_path):
    trial = hidden(start, tmp_path, ["stopped"])
    server, agent = server_of(trial), trial.beat("0").pid
    for pid, number in ((agent, signal.SIGSTOP), (server, signal.SIGKILL), (agent, signal.SIGKILL)):
        os.kill(pid, number)
    wait_for(lambda: {item.role for item in local_jobs.find(trial.run, 1)} == {local_jobs.Role.WORKER})
    assert not trial.state.state.ended
    trial.queue.cancel(trial.job, force=False)
    trial.end()
    wait_for(lambda: gone(tmp_path, 1), 20)


@pytest.mark.slow
def test_a_task_that_is_no_descendant_is_ended_on_its_own_node_only(start, tmp_path):
    trial = hidden(start, tmp_path, [])
    marks = {
        "CIUIC_RUN_DIR": str(trial.run.path),
        "CIUIC_ATTEMPT": "1",
        "CIUIC_RANKS": f"/{trial.run.run_id}/a",
    }
    here, there = (subprocess.Popen(["/bin/sleep", "120"], env=marks | {"SLURMD_NODENAME": n}) for n in "01")
    try:
        trial.in_place(2, ("0",))
        assert (here.poll(), there.poll()) == (-signal.SIGKILL, None)
    finally:
        for task in (here, there):
            task.kill()
            task.wait()


@pytest.mark.quick
@pytest.mark.parametrize(
    "other", [{}, {"SLURM_CLUSTER_NAME": "b"}, {"SLURM_CONF": "/b"}, {"CIUIC_RUN_DIR": "/b"}]
)
def test_a_task_of_another_cluster_or_run_is_not_ours(tmp_path, monkeypatch, other):
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NAME": "x", "SLURM_CLUSTER_NAME": "a", "SLURM_CONF": "/a"}
    for name, value in job.items():
        monkeypatch.setenv(name, value)
    me = Identity(node="n1", index=0, job_id="1", restart=0, host="h", local=False)
    task = job | {"SLURMD_NODENAME": "n1", "SLURM_STEP_ID": "0"} | other
    assert JobProcesses(RunDir(path=tmp_path), 1, me)._marked(task, every_step=True) == (not other)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("last", "order"),
    [(32_500, [32_000, 900, 301, 1]), (301, [301, 1, 32_000, 900]), (0, [32_000, 900, 301, 1])],
)
def test_the_newest_processes_are_found_after_pids_wrap_around(last, order):
    assert newest_first([1, 301, 900, 32_000], last) == order
