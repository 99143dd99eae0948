"""`--follow`, `wait` and `logs -f` with real agents; Ctrl-C and progress bars through a pseudo-terminal."""

import io
import os
import signal
import subprocess
import sys

import pytest
from tqdm import tqdm

from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.cli.launch.script_arguments import arranged
from ciuic.cli.supervision import terminal as _terminal
from ciuic.cli.supervision.follow import exit_code
from ciuic.cli.supervision.log_merge import ProgramOutput
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import AttemptHistory, History
from ciuic.states import RunState
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.adapters.runs import runs_under
from tests.commands import run_ciuic
from tests.supervisor.runs import bare_run
from tests.terminal import CIUIC, Terminal
from tests.waiting import wait_for

BAR = """
import os, sys, time
print("first line" if os.environ["COLUMNS"] == "80" else "no width")
for percent in (10, 50, 100):
    sys.stderr.write(f"\\r{percent:3d}%|" + "#" * percent)
    sys.stderr.flush()
    while not os.path.exists(f"seen-{percent}"):
        time.sleep(0.02)
print("\\nlast line")
"""


def terminal(harness, *arguments):
    return Terminal(CIUIC, *arguments, env=harness.environment(), cwd=harness.folder)


def only_run(harness):
    return harness.adopt(wait_for(lambda: runs_under(harness.root), what="the run")[0])


def follow_command(harness, *command, options=()):
    words = ["run", "--follow", "--executor=local", f"--root={harness.root.path}", *options, "--", *command]
    return run_ciuic(*words, env={"PATH": os.environ["PATH"]}, cwd=harness.root.path.parent)


def test_a_progress_bar_is_redrawn_in_place_and_the_run_ends_with_a_summary(harness, tmp_path):
    (tmp_path / "bar.py").write_text(BAR)
    command = ["run", "--follow", "--executor=local", "--", sys.executable, "bar.py"]
    with Terminal(CIUIC, *command, env={"PATH": os.environ["PATH"]}, cwd=tmp_path) as shell:
        for percent in (10, 50, 100):
            drawn = shell.expect(rf"\nfirst line\n( *{percent}%\|#+)\Z")[1]
            assert len(drawn) == min(5 + percent, 79)
            (tmp_path / f"seen-{percent}").touch()
        assert shell.exit_code() == 0
        shell.expect(r"\nfirst line\n100%\|#{100}\nlast line\nciuic: bar-\S+: completed")
    assert current_holder(harness.root) is None


@pytest.mark.parametrize(
    ("program", "code"),
    [("exit 3", 3), pytest.param("kill -SEGV $$", 139, marks=pytest.mark.slow)],
)
def test_stdout_and_exit_code_are_the_programs_own(harness, program, code):
    done = follow_command(harness, "bash", "-c", f"echo out; echo err >&2; {program}")
    assert (done.returncode, done.stdout) == (code, "out\n"), done.stderr
    assert "\nerr\n" in done.stderr
    assert "ciuic: failure detected" in done.stderr
    assert "no supervisor" not in done.stderr
    assert ("Next: fix the program's error" in done.stderr) == (code == 3)
    again = harness.ciuic("wait", check=False)
    assert (again.returncode, again.stdout) == (code, "")
    assert harness.ciuic("logs", "-f").stdout.count("| out\n") == 1


def test_a_fault_a_pause_and_a_resume(harness):
    fault, later = harness.gate(7), harness.gate(12, "pausable")
    with terminal(harness, "submit", "--follow", harness.standin_recipe()) as shell:
        run = only_run(harness)
        run.wait_at(fault, ranks=2)
        fault.kill(rank=1)
        shell.expect(r"\nciuic: failure detected.*SIGKILL.*\n(.*\n)*ciuic: recovered at step \d+.*\n")
        run.wait_at(later, ranks=2)
        shell.ctrl_c()
        assert shell.exit_code() == 130
        lost = shell.expect(r"recovered at step .*; ([\d.]+) s lost")[1]
        speed = r"(.*speed: .*\n(.*\n){2,3})?"  # once enough steps are timed
        shell.expect(
            rf"{run.id}: paused.*\n.*faults: 1   time lost: {lost} s\n{speed}.*Next: .*resume \S+ --follow"
        )
    stopped = run.history()
    assert stopped.state is RunState.PAUSED
    assert not run.alive()
    assert harness.ciuic("wait", "t", check=False).returncode == 75
    done = harness.ciuic("resume", "--follow", "t")
    assert "failure detected" not in done.stderr
    assert "no supervisor" not in done.stderr
    assert run.events(ev.GenerationResumed)[-1].step == stopped.saved_step
    assert not run.history().outbox
    assert len(harness.bot.texts()) >= 3  # the fault, the recovery and the completion


def test_a_second_ctrl_c_cancels(harness):
    gate = harness.gate(2)
    with terminal(harness, "submit", "--follow", harness.standin_recipe()) as shell:
        run = only_run(harness)
        run.wait_at(gate, ranks=2)
        shell.ctrl_c()
        shell.expect("press Ctrl-C again")
        shell.ctrl_c()
        assert shell.exit_code() == 130
        assert "not done" not in shell.screen()
    assert run.history().state is RunState.CANCELLED
    assert not run.alive()


def test_a_closed_terminal_leaves_the_job_supervised(harness):
    fault, later = harness.gate(7), harness.gate(12)
    with terminal(harness, "submit", "--follow", harness.standin_recipe()) as shell:
        run = only_run(harness)
        run.wait_for_state("running")
        shell.close()
        assert shell.exit_code() == 129
    run.wait_at(fault, ranks=2)
    fault.kill(rank=1)
    wait_for(lambda: run.events(ev.Recovered), what="the recovery")
    os.kill(current_holder(harness.root).pid, signal.SIGTERM)
    wait_for(lambda: not current_holder(harness.root), what="the exit of that supervisor")
    with terminal(harness, "wait") as shell:
        wait_for(lambda: current_holder(harness.root), what="its supervisor")
        shell.ctrl_c()
        assert shell.exit_code() == 130
        shell.expect("the job was not stopped")
    assert not run.events(ev.RequestTaken)
    with terminal(harness, "resume", "--follow", run.directory.path) as shell:
        shell.expect("is active; following it")
        later.open()
        assert shell.exit_code() == 0
    assert len(run.history().attempts) == 1


def test_it_gives_way_to_a_supervisor_and_takes_over_again(harness):
    fault, later = harness.gate(7), harness.gate(12)
    with terminal(harness, "submit", "--follow", harness.standin_recipe()) as shell:
        run = only_run(harness)
        run.wait_for_state("running")
        daemon = harness.supervise()
        wait_for(lambda: getattr(current_holder(harness.root), "pid", 0) == daemon.pid, what="the handover")
        daemon.kill()
        run.wait_at(fault, ranks=2)
        fault.kill(rank=1)
        shell.expect("recovered at step")
        later.open()
        assert shell.exit_code() == 0


@pytest.mark.slow
def test_a_deleted_root_ends_the_command_after_the_alert(harness):
    harness.gate(2)
    with terminal(harness, "submit", "--follow", harness.standin_recipe()) as shell:
        run = only_run(harness)
        run.wait_for_state("running")
        subprocess.run(["rm", "-rf", harness.root.path], check=False)
        assert shell.exit_code() == 1
        shell.expect(f"ciuic cancel {run.id}")
    harness.ciuic("cancel", run.id)
    assert [text for text in harness.bot.texts() if f"\nciuic cancel {run.id}" in text]


@pytest.mark.slow
def test_a_closed_pipe_ends_neither_the_run_nor_its_supervision(harness, tmp_path):
    program = "echo one; until [ -e closed ]; do sleep 0.1; done; seq 5000; exit 4"
    command = [CIUIC, "run", "--follow", "--executor=local", "--", "bash", "-c", program]
    with subprocess.Popen(
        command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"one\n"
        process.stdout.close()
        (tmp_path / "closed").touch()
        assert process.wait(120) == 4


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 5])
def test_a_run_that_no_supervisor_manages_ends_too(harness, code):
    done = follow_command(
        harness, "bash", "-c", f"exit {code}", options=["--set=supervisor.observe_only=true"]
    )
    assert done.returncode == code, done.stderr
    run = only_run(harness)
    wait_for(lambda: code or not run.alive(), what="the exit of the agent, after its last record")
    run.kill_jobs()


def test_logs_follow_ends_with_a_run_that_has_no_supervisor(harness):
    harness.standin("--chatter", "1", steps=5)
    done = harness.ciuic("logs", "-f")
    assert "leaving with 0" in done.stdout


def failure(*exits, attempt=1):
    records = [{"code": code, "ordered": ordered} for code, ordered in exits]
    fields = dict.fromkeys(("verdict", "cause", "reason", "signature"), "")
    return ev.Judged(attempt=attempt, generation=1, step=0, observation={"exits": records}, **fields)


@pytest.mark.parametrize(
    ("state", "judged", "code"),
    [
        (RunState.COMPLETED, failure((3, False)), 0),
        (RunState.FAILED, failure((-9, True), (3, False)), 3),
        (RunState.FAILED, failure((-9, False)), 137),
        (RunState.FAILED, failure((0, False)), 1),  # it exited too early
        (RunState.FAILED, failure(), 1),  # it hung
        (RunState.FAILED, failure((3, False), attempt=7), 1),
        (RunState.FAILED, None, 1),
        (RunState.PAUSED, failure((3, False)), 75),
        (RunState.CANCELLED, None, 1),
    ],
)
def test_only_a_completed_run_exits_with_0(state, judged, code):
    attempt = AttemptHistory(number=1, tag="", reason="", intended_at=0.0)
    assert exit_code(History(state=state, attempts=(attempt,)), judged, interrupted=False) == code


def test_nested_bars_leave_only_the_programs_lines(root):
    run, output = bare_run(root), io.StringIO()
    for epoch in tqdm(range(2), file=output, mininterval=0):
        for _ in tqdm(range(3), file=output, leave=False, mininterval=0):
            pass
        tqdm.write(f"epoch {epoch}", file=output)
    log = NodeLog(run.attempt(1).log("0"))
    pipe = WorkerOutput(log, 1, 0)
    pipe._feed(output.getvalue().encode())
    pipe.close_writer(), pipe.close(), log.close()
    assert [line[:8] for line in ProgramOutput(run, 1, 0).new().merged] == [
        "epoch 0\n",
        "epoch 1\n",
        "100%|###",
    ]


def test_a_file_gets_a_bar_as_a_line_now_and_then_and_no_line_twice(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    screen = _terminal.Terminal()
    for text in ("Loading", "Loading ...", "", "10%|#", "20%|##", "30%|###"):
        screen.draw(text)
    screen.output(["100%|#####\n"])
    assert sys.stdout.getvalue() == "20%|##\n100%|#####\n"


def test_follow_after_a_scripts_name_stays_the_scripts(tmp_path, capsys):
    script = tmp_path / "job.sbatch"
    script.write_text("#!/bin/bash\n")
    own = {"--follow": False}
    assert arranged(["--follow", str(script)], own) == ["--follow", "--", str(script)]
    assert arranged([str(script), "--follow"], own) == ["--", str(script), "--follow"]
    assert "put it before the script's name" in capsys.readouterr().err


def test_a_program_that_exits_with_75_by_itself_is_restarted_and_no_time_limit_is_named(harness):
    script = "test -e started && exit 0; touch started; exit 75"
    done = follow_command(harness, "sh", "-c", script, options=["--set=checkpoint.resume=self"])
    assert done.returncode == 0, done.stderr
    assert "with code 75, which asks for a restart" in done.stderr
    assert "time limit" not in done.stderr
    assert [item.cause for item in only_run(harness).events(ev.Judged)] == ["early-exit"]


def test_a_restart_that_completes_without_showing_a_step_is_a_recovery(harness):
    script = "test -e started && exec sleep 2; touch started; kill -9 $$"
    done = follow_command(harness, "sh", "-c", script, options=["--set=checkpoint.resume=self"])
    assert (done.returncode, done.stderr.count("ciuic: recovered")) == (0, 1), done.stderr
    assert done.stderr.count("ciuic: restarted") == 1
    past = only_run(harness).history()
    assert past.faults[0].happened_at < past.state_at - 1, "at the restart, not at the end"
    assert "with 1 automatic recovery" in only_run(harness).events(ev.AlertQueued)[-1].text["en"]


@pytest.mark.slow
def test_that_a_program_cannot_be_resumed_is_shown_while_it_trains(harness, tmp_path):
    loop = (
        "import ciuic_progress, pathlib, time\nprogress, step = ciuic_progress.page_from_environment(), 0\n"
    )
    loop += "while not pathlib.Path('seen').exists():\n step += 1; progress.mark(step=step, phase=5); time.sleep(0.1)"
    (tmp_path / "loop.py").write_text(loop)
    command = ["run", "--follow", "--executor=local", "--", sys.executable, "loop.py"]
    with Terminal(CIUIC, *command, env={"PATH": os.environ["PATH"]}, cwd=tmp_path) as shell:
        shell.expect("cannot resume this program")
        (tmp_path / "seen").touch()
        assert shell.exit_code() == 0
