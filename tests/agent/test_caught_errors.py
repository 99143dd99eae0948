"""An error that a parent catches is no failure. One whose status is merely dropped is."""

import os
import shlex
import signal
import sys
import time

import pytest

from ciuic.agent.command.ranks.caught import _LATE_S
from ciuic.formats.journal.events import GenerationWent, Judged
from ciuic.slurm.sbatch.commands import has_fallback
from ciuic.system.process_tree import read_process
from tests.agent.launchers import PROGRAMS, exits_of
from tests.trials import config_of
from tests.waiting import wait_for

slow = pytest.mark.slow
PYTHON = shlex.quote(sys.executable)
PARENT = f"{PYTHON} catching_parent.py"
CHILD = f"{PARENT} child"
UNCHECKED = (
    "import subprocess, sys\nsubprocess.run([sys.executable, 'catching_parent.py', 'child', 'killed'])"
)
REPORT = (
    "E0101 elastic/multiprocessing/api.py:1] failed (exitcode: 1) local_rank: 0 (pid: 7) of binary: python"
)
LAUNCHER = f"{PYTHON} {PROGRAMS / 'small_launcher.py'} 2 0"


def outlast_a_look():
    """The agent allows for this delay when it orders events."""
    began = time.monotonic()
    wait_for(lambda: time.monotonic() - began > _LATE_S)


@pytest.fixture
def ending(start, tmp_path):
    """The first exit record of a script, which goes on once the agent has seen its first rank."""

    def run(script, launch="once"):
        (tmp_path / "catching_parent.py").write_text((PROGRAMS / "catching_parent.py").read_text())
        job = {"launch": launch, "ranks_per_node": 1, "workdir": str(tmp_path)}
        monitor = {"hang_floor_s": 2.0}
        trial = start(config_of(command=["bash", "-c", script], job=job, monitor=monitor))
        if "catching" in script:
            trial.at_step(0, 3)
            outlast_a_look()  # a real training fails long after its shell has started
        (tmp_path / "go").touch()
        return exits_of(trial)[0]

    return run


@pytest.mark.parametrize(
    "script",
    [
        f"{CHILD} raises || {CHILD} completes",
        f"{PARENT} raises | cat",
        *(
            pytest.param(script, marks=slow)
            for script in (
                *(f"{PARENT} {how}" for how in ("retries", "raises", "killed", "executor", "pool", "prints")),
                f"{PARENT} retries; echo done",
                f"for n in 1 2 3; do {CHILD} once && break; done",
                f"until {CHILD} once; do sleep 1; done",
                f"{CHILD} killed || {CHILD} completes",
                f"{LAUNCHER} {CHILD} raises || {LAUNCHER} {CHILD} completes",
                f"{PYTHON} -c 'import missing' || echo missing",
                f"echo '{REPORT}'; sleep 3",
            )
        ),
    ],
)
def test_a_caught_error_leaves_the_programs_own_result(ending, script):
    found = ending(script)
    assert (found.stand_in, found.code) == (True, 0)


@pytest.mark.parametrize("seen", [False, True], ids=["first rank unseen", "first rank seen"])
@pytest.mark.parametrize(
    ("rest", "code"), [(f"|| {CHILD} completes", 0), (f"|| exec {CHILD} completes", 0), ("; echo done", 1)]
)
def test_a_script_that_ends_between_two_looks_of_the_agent_has_the_same_result(
    start, tmp_path, rest, code, seen
):
    (tmp_path / "catching_parent.py").write_text((PROGRAMS / "catching_parent.py").read_text())
    gate = "" if seen else "until [ -e go ]; do sleep 0.02; done;"
    script = f"echo $$ > shell; {gate} {CHILD} raises {rest}"
    job = {"launch": "once", "ranks_per_node": 1, "workdir": str(tmp_path)}
    trial = start(config_of(command=["bash", "-c", script], job=job))
    shell = int(wait_for(lambda: (tmp_path / "shell").exists() and (tmp_path / "shell").read_text()))
    trial.at_step(0, 3) if seen else wait_for(lambda: trial.worker(0))
    [agent] = [trial.beat(path.name).pid for path in trial.run.attempt(1).beats.iterdir()]
    os.kill(agent, signal.SIGSTOP)
    (tmp_path / "go").touch()
    wait_for(lambda: not ((found := read_process(shell)) and found.alive))
    outlast_a_look()
    os.kill(agent, signal.SIGCONT)
    assert exits_of(trial)[0].code == code


@pytest.mark.train
def test_the_error_of_a_command_that_can_restart_warm_is_its_ranks(harness):
    harness.add("shapes_loop.py")
    gate = harness.gate(3, generation=1)
    run = harness.run(sys.executable, "train.py")
    harness.supervise()
    run.wait_at(gate)
    gate.kill()
    run.wait_for_end()
    assert [(item.step, item.suspects) for item in run.events(Judged)] == [(3, (0,))]
    assert [item.warm for item in run.events(GenerationWent)] == [False, True]


def test_a_parent_cannot_catch_the_hooks_own_stop(ending):
    assert ending(f"{PARENT} stopped").code == 1


@slow
@pytest.mark.parametrize(
    ("how", "code"), [("retries", 0), ("raises", 0), ("raises | cat", 0), ("passes-on | cat", 1)]
)
def test_a_worker_ends_with_its_own_code_if_it_has_caught_its_childs_error(ending, how, code):
    assert ending(f"{PARENT} {how}", launch="rank").code == code


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (f"{PARENT} passes-on | cat; touch after; sleep 600", 1),
        *(
            pytest.param(*case, marks=slow)
            for case in (
                (f"{PARENT} passes-on", 1),
                (f"{PARENT} first-rank", 1),
                (f"{PARENT} pool-hangs", -9),
                (f"{CHILD} raises | cat; {CHILD} completes", 1),
                (f"{CHILD} killed || {CHILD} raises; echo done", 1),
                (f"for n in 1 2; do {CHILD} killed && break; done; echo done", -9),
                (f"{PYTHON} -c {shlex.quote(UNCHECKED)}", -9),
            )
        ),
    ],
)
def test_an_error_that_nothing_catches_is_the_ranks(ending, script, code):
    found = ending(script)
    assert (found.stand_in, found.code, found.step) == (False, code, 3)


@slow
@pytest.mark.parametrize("launch", ["once", "rank"])
@pytest.mark.parametrize("code", [0, -9])
def test_a_program_that_only_logs_its_steps_is_not_killed_unseen_in_a_pipeline(start, tmp_path, launch, code):
    (tmp_path / "train.py").write_text(
        "import itertools, os, time\n"
        "for step in itertools.takewhile(lambda _: not os.path.exists('go'), itertools.count(1)):\n"
        "    print(f' iteration {step}/ 100000 |', flush=True), time.sleep(0.05)\n"
    )
    job = {"launch": launch, "ranks_per_node": 1, "workdir": str(tmp_path)}
    trial = start(config_of(command=["sh", "-c", f"{PYTHON} train.py | cat"], job=job))
    worker = wait_for(lambda: (one := trial.worker(0)) and one.step > 60 and one, what=trial.log)
    os.kill(worker.pid, signal.SIGKILL) if code else (tmp_path / "go").touch()
    assert exits_of(trial)[0].code == code


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("python train.py || python train.py --small", True),
        ("python train.py ||\n  { echo again; python small.py; }", True),
        ("for n in 1 2; do\n  python train.py && break\ndone", True),
        ("for lr in 1 2; do python train.py $lr || continue; done", True),
        ("while ! srun python train.py; do sleep 5; done", True),
        ("while true; do\n python train.py\n rc=$?\n [ $rc = 0 ] && break\ndone", True),
        ("if ! python train.py; then python small.py; fi", True),
        ("python train.py\nif [ $? -ne 0 ]; then\n  python small.py\nfi", True),
        ('run() { python train.py "$@"; }\nrun 8 || run 4', True),
        ("$TRAIN 8 || $TRAIN 4", True),
        ("python train.py; echo done", False),
        ("python train.py 2>&1 | tee log\npython eval.py", False),
        ("python train.py || true\npython eval.py", False),
        ("python train.py || echo 'failed'\npython eval.py", False),
        ("python train.py && python eval.py", False),
        ("cd x || exit 1\npython -c 'import a' || python setup.py\npython train.py\nexit $?", False),
        ("for lr in 1 2; do python train.py $lr; done", False),
        ("for lr in 1 2; do python train.py $lr || { echo no; exit 1; }; done", False),
        ("srun python train.py\nif [ $? -ne 0 ]; then echo no; exit 1; fi\npython eval.py", False),
        ("if ! python train.py; then echo no; fi", False),
        ("if python train.py; then python eval.py; fi", False),
    ],
)
def test_a_scripts_text_tells_whether_it_has_a_fallback(script, expected):
    assert has_fallback(script, ["train.py"]) is expected
