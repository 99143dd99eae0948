"""A program that reads its standard input gets all of it, or the run fails and says so. It is never empty."""

import os
import pty
import subprocess
import sys

import pytest

from ciuic.formats.journal.events import Judged
from ciuic.supervisor.adapters.runs import runs_under
from tests.harness.harness import SETTINGS
from tests.terminal import CIUIC
from tests.waiting import wait_for

slow = pytest.mark.slow
LINES = b"1\n2\n3\n"
READS = """
import sys, {modules}
data = {data}
gate.reach(0)
open("result", "w").write(data)
"""
WARM = "gate, torch, ciuic_progress; ciuic_progress.page_from_environment(); torch.nn.Linear(1, 1)"


def start(harness, stdin, *command, modules="gate", data="sys.stdin.read()"):
    (harness.project / "reads.py").write_text(READS.format(modules=modules, data=data))
    settings = (*SETTINGS, f"alerts.wecom.base_url={harness.bot.url}", "checkpoint.resume=self")
    process = subprocess.Popen(
        [
            CIUIC,
            "run",
            "--follow",
            *(f"--set={item}" for item in settings),
            "--",
            *(command or (sys.executable, "reads.py")),
        ],
        cwd=harness.project,
        env=harness.environment(),
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    os.close(stdin)
    return process, harness.adopt(wait_for(lambda: runs_under(harness.root), what="the run")[0])


def pipe():
    reader, writer = os.pipe()
    os.write(writer, LINES), os.close(writer)
    return reader


def file(harness):
    (harness.project / "input").write_bytes(b"header\n" + LINES)
    descriptor = os.open(harness.project / "input", os.O_RDONLY)
    os.read(descriptor, len("header\n"))
    return descriptor


def kill_once(gate):
    wait_for(gate.arrivals, what="the program")
    gate.kill(0)


def assert_result(harness, process, expected=LINES):
    output = process.communicate(timeout=200)[0].decode()
    assert (process.returncode, (harness.project / "result").read_bytes()) == (0, expected), output


def assert_refused(harness, process, run):
    output = process.communicate(timeout=200)[0].decode()
    assert (process.returncode, "waits for standard input" in output) == (1, True), output
    assert [item.entry for item in run.events(Judged) if item.entry == "standard-input"] == ["standard-input"]
    assert not (harness.project / "result").exists()


@pytest.mark.parametrize(
    "command",
    [
        pytest.param((), marks=slow),
        ("sh", "-c", f"cat | {sys.executable} reads.py"),
        pytest.param(("bash", "-c", "while read line; do :; done; touch result"), marks=slow),
        pytest.param(("sh", "-c", "sort /dev/stdin; touch result"), marks=slow),
    ],
    ids=["python", "pipeline", "shell", "by-name"],
)
def test_reading_a_terminal_fails_the_run(harness, command):
    terminal, side = pty.openpty()
    assert_refused(harness, *start(harness, side, *command))
    os.close(terminal)


@slow
@pytest.mark.parametrize(
    "modules", ["gate", pytest.param(WARM, marks=pytest.mark.train)], ids=["plain", "torch"]
)
def test_a_restart_does_not_get_the_rest_of_a_pipe(harness, modules):
    gate = harness.gate(0)
    process, run = start(harness, pipe(), modules=modules)
    kill_once(gate)
    assert_refused(harness, process, run)


@slow
@pytest.mark.parametrize(
    "modules", ["gate", pytest.param(WARM, marks=pytest.mark.train)], ids=["plain", "torch"]
)
def test_a_restart_gets_a_file_again(harness, modules):
    gate = harness.gate(0)
    process, _ = start(harness, file(harness), modules=modules)
    kill_once(gate)
    assert_result(harness, process)


@slow
def test_a_program_that_does_not_read_is_restarted(harness):
    gate = harness.gate(0)
    listens = "__import__('threading').Thread(target=os.read, args=(0, 1), daemon=True).start() or 'done'"
    process, _ = start(harness, pipe(), modules="gate, os", data=listens)
    kill_once(gate)
    assert_result(harness, process, b"done")


@slow
def test_a_program_that_reads_no_terminal_sees_one(harness):
    terminal, side = pty.openpty()
    process, _ = start(harness, side, data="'default' if sys.stdin.isatty() else sys.stdin.read()")
    assert_result(harness, process, b"default")
    os.close(terminal)


def test_a_process_substitution_is_refused(harness):
    done = harness.ciuic("run", "--executor=local", "--", "cat", "--data=/dev/fd/63", check=False)
    assert (done.returncode, "bash -c" in done.stderr, runs_under(harness.root)) == (78, True, [])


@slow
def test_nan_does_not_restart_a_sweep_that_has_read_its_trials_from_a_pipe(harness):
    harness.add("sweep.py")
    reader, writer = os.pipe()
    os.write(writer, b"1e30 0.03")
    os.close(writer)
    process, run = start(harness, reader, "xargs", sys.executable, "train.py", "loop")
    output = process.communicate()[0]
    assert (process.returncode, run.history().at) == (0, (1, 1)), output
