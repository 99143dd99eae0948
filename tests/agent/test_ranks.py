"""The real ranks behind a launcher: in the heartbeat, in evidence, and as the cause of a crash."""

import os
import signal
import sys

import pytest

from ciuic.formats.protocol.control import Order, OrderKind
from ciuic.states import AgentPhase, ControlPhase, ExitCode, Source
from ciuic.system.process_tree import read_process
from tests.agent.launchers import exits_of, in_script, launcher_command, rank_command, running
from tests.trials import alive, config_of
from tests.waiting import freeze, wait_for

slow = pytest.mark.slow


@pytest.mark.slow  # tests/end_to_end/test_unchanged.py kills a rank by its pid
def test_ranks_report_with_their_own_pids_and_the_command_ends_the_run(start, tmp_path):
    trial, pids = running(start, tmp_path, in_script(launcher_command(tmp_path, "marks")), launch="rank")
    trial.at_step(1, 11)
    beat = trial.beat("0")
    assert (beat.launched, beat.world_size) == (True, 2)
    assert [(one.rank, one.step, one.source) for one in beat.workers] == [
        (0, 10, Source.PROGRAM),
        (1, 11, Source.PROGRAM),
    ]
    trial.order(ControlPhase.GO, orders=(Order(id="d", kind=OrderKind.DUMP),))
    wait_for(lambda: "d" in trial.beat("0").orders_done)
    text = (trial.run.attempt(1).evidence(1) / "d/0.txt").read_text()
    assert all(f"rank {rank}, pid {pid}" in text for rank, pid in enumerate(pids))
    (tmp_path / "finish").touch()
    assert trial.end().exit == "0", trial.log()
    assert [(one.stand_in, one.code, one.step) for one in exits_of(trial)] == [(True, 0, 11)]
    assert "r1 | [rank1]: hello from 1" in trial.log()


@pytest.mark.parametrize("hook", [pytest.param(True, marks=slow), False])
def test_a_killed_rank_is_the_cause_although_the_script_exits_with_0(start, tmp_path, hook):
    command = in_script(launcher_command(tmp_path, "logs"))
    trial, pids = running(start, tmp_path, command, hook=hook, launch="once")
    first = trial.at_step(0, 40)
    assert (first.source, first.loss) == (Source.LOG, 2.5)
    freeze(pids[0])
    wait_for(lambda: trial.worker(0).stopped_s)
    os.kill(pids[0], signal.SIGCONT)
    os.kill(pids[1], signal.SIGKILL)
    cause, *others = exits_of(trial)
    assert (cause.rank, cause.code, cause.ordered, cause.stand_in) == (1, -9, False, False), trial.log()
    assert all(one.ordered for one in others)
    assert "=" * 60 not in cause.last_lines
    wait_for(lambda: trial.beat("0").phase is AgentPhase.WAITING)
    assert trial.beat("0").done_code is None


@slow
def test_an_exception_is_recorded_and_the_launcher_may_not_restart(start, tmp_path):
    trial, _ = running(start, tmp_path, launcher_command(tmp_path, restarts=1000))
    launcher = read_process(trial.worker(0).pid).parent
    (tmp_path / "raise-1").touch()
    cause, *others = exits_of(trial, 2)
    assert (cause.rank, cause.code, cause.exception_type) == (1, 1, "ValueError")
    assert "[rank0]: hello from 0" not in cause.last_lines
    assert (others[0].rank, others[0].ordered) == (0, True)
    wait_for(lambda: not alive(launcher), what=trial.log)


@slow
@pytest.mark.parametrize("launch", ["rank", "once"])
def test_a_rank_that_vanishes_under_a_shell_is_a_crash(start, tmp_path, launch):
    trial, pids = running(start, tmp_path, in_script(rank_command(tmp_path, "marks")), ranks=1, launch=launch)
    os.kill(pids[0], signal.SIGKILL)
    assert [(one.rank, one.code, one.step) for one in exits_of(trial)] == [(0, -9, 10)], trial.log()


@pytest.mark.parametrize(
    ("script", "exception"),
    [
        ('echo "1 / 0" | "$@" - 2>&1 | tee log; echo done', "ZeroDivisionError"),
        pytest.param('"$@" -c "1 / 0" || true; "$@" -c pass', "", marks=slow),
        pytest.param(
            """"$@" -c 'import subprocess, sys; subprocess.run([sys.executable, "-c", "1 / 0"])'""",
            "",
            marks=slow,
        ),
    ],
)
def test_an_exception_before_any_training_counts_if_it_is_the_scripts_last_word(start, script, exception):
    trial = start(config_of(command=["bash", "-c", script, "bash", sys.executable], job={"launch": "once"}))
    (found,) = exits_of(trial)
    assert (found.code, found.exception_type) == (1 if exception else 0, exception), trial.log()


@slow
def test_trainings_in_turn_leave_only_the_commands_record(start, tmp_path):
    (tmp_path / "finish").touch()
    trial = start(
        config_of(command=in_script(launcher_command(tmp_path), '"$@"; exit 3'), job={"launch": "node"})
    )
    assert [(one.stand_in, one.code) for one in exits_of(trial)] == [(True, 3)], trial.log()


def test_a_launcher_that_is_started_twice_is_a_configuration_error(start, tmp_path):
    (tmp_path / "torchrun").write_text("import time; time.sleep(120)")  # as if it still imported torch
    command = [rank_command(tmp_path)[0], str(tmp_path / "torchrun"), "train.py"]
    trial = start(config_of(command=command, job={"launch": "rank", "ranks_per_node": 2}))
    found = exits_of(trial)[0]
    assert found.code == ExitCode.CONFIG
    assert "job.launch" in found.exception_text


@slow
def test_an_unknown_launcher_that_is_started_twice_is_found_by_its_ranks(start, tmp_path):
    trial = start(config_of(command=launcher_command(tmp_path), job={"launch": "rank", "ranks_per_node": 2}))
    assert ExitCode.CONFIG in [one.code for one in exits_of(trial)]


@slow
def test_a_wrapper_that_renumbers_its_rank_is_no_launcher(start, tmp_path):
    command = ["bash", "-c", 'LOCAL_RANK=0 "$@"; exit $?', "bash", *rank_command(tmp_path)]
    trial, pids = running(start, tmp_path, command, launch="rank", ranks_per_node=2)
    wait_for(lambda: read_process(pids[1]).age_s > 3)
    assert [one.pid for one in wait_for(lambda: trial.beat("0")).workers] == pids


DISTRIBUTED = """
import os, sys, time, torch.distributed as dist
dist.init_process_group("gloo")
with open(f"{sys.argv[1]}/up-{dist.get_rank()}", "w") as file:
    file.write(str(os.getpid()))
while dist.get_rank() != 3 or not os.path.exists(f"{sys.argv[1]}/raise"):
    time.sleep(0.05)
raise ValueError(f"bad batch in a world of {dist.get_world_size()}")
"""


@slow
@pytest.mark.parametrize("hook", [True, False])
def test_a_plain_torchrun_on_two_nodes_forms_one_world_and_its_rank_is_the_cause(start, tmp_path, hook):
    (tmp_path / "train.py").write_text(DISTRIBUTED)
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc_per_node",
        "2",
        "train.py",
        str(tmp_path),
    ]
    trial, _ = running(
        start, tmp_path, command, ranks=4, hook=hook, nodes=2, workdir=str(tmp_path), seconds=200
    )
    (tmp_path / "raise").touch()
    cause = exits_of(trial)[0]
    assert (cause.rank, cause.node, cause.code) == (3, "1", 1), trial.log()
    assert cause.last_lines[-1] == "[rank3]: ValueError: bad batch in a world of 4"


@slow
def test_the_callers_secrets_reach_neither_log_nor_exit_record(start, monkeypatch):
    monkeypatch.setenv("MY_API_TOKEN", secret := "not-a-real-" + "credential-42")
    command = ["bash", "-c", 'echo "got $MY_API_TOKEN"; exit 1']
    trial = start(config_of(command=command, job={"launch": "once", "inherit_environment": True}))
    assert exits_of(trial)[0].last_lines == ("got ***",)
    wait_for(lambda: "got ***" in trial.log())
    assert secret not in trial.log()


RESUMED = """
import os, sys, time, ciuic_progress
page = ciuic_progress.page_from_environment() if sys.argv[2] == "api" else None
for step in (40, 41):
    while not os.path.exists(f"{sys.argv[1]}/step-{step}"):
        time.sleep(0.02)
    if sys.argv[2] == "log":
        print(f"at {step}", flush=True)
    else:
        page.mark(step=step, phase=ciuic_progress.Phase.UNKNOWN)
time.sleep(120)
"""


@pytest.mark.parametrize("launch", ["rank", "once"])
@pytest.mark.parametrize("reports", ["log", "api"])
def test_the_first_steps_do_not_wait_for_the_periodic_heartbeat(start, tmp_path, launch, reports):
    monitor = {"beat_s": 60, "node_silent_s": 600, "log_pattern": r"at (?P<step>\d+)"}
    command = [sys.executable, "-c", RESUMED, str(tmp_path), reports]
    trial = start(config_of(command=command, job={"launch": launch, "ranks_per_node": 1}, monitor=monitor))
    for step in (40, 41):
        (tmp_path / f"step-{step}").touch()
        wait_for(lambda step=step: (one := trial.worker(0)) and one.step == step, 30, trial.log)
