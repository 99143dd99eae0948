"""pause, resume, cancel, status and explain, with and without a supervisor."""

import errno
import json
import os
import re
import subprocess
import sys
import time
from dataclasses import replace

import pytest

from ciuic.cli.supervision.commands.operate import explained
from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal
from ciuic.formats.protocol.control import Control, read_control, write_control
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.requests import Request, RequestKind, write_request
from ciuic.states import AgentPhase, ControlPhase, JobState
from ciuic.supervisor.adapters.executor import ActionExecutor
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import NodeSeen, Observation, QueueReading
from ciuic.supervisor.view.load import all_left
from tests.commands import run_ciuic
from tests.harness.harness import UNMANAGED
from tests.matrix import cases
from tests.standin import expected_losses
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.schemas import check
from tests.waiting import wait_for


def test_pause_and_resume_with_a_supervisor(harness) -> None:
    run, _ = harness.standin_at(7)
    process = harness.supervise("--until-done")
    run.settle()
    harness.ciuic("pause", run.id)
    run.wait_for_end("paused")
    wait_for(lambda: not run.alive())
    assert process.wait(20) == 0  # paused is final: nothing is left to do
    assert harness.log.read_text().endswith("all runs have ended: 1 paused\n")
    sent = harness.bot.texts()
    harness.supervise()
    wait_for(lambda: harness.log.read_text().count("supervises") == 2)
    last = run.history().newest_checkpoint.step + 20
    harness.ciuic("resume", run.id, "--set", f"run.steps={last}")
    run.wait_for_end()
    assert [item.attempt for item in run.events(ev.AttemptSubmitted)] == [1, 2]
    assert run.losses() == expected_losses(last)
    assert not any("崩溃" in text for text in sent)


def test_pause_resume_and_cancel_without_a_supervisor(harness) -> None:
    run, _ = harness.standin_at(7)
    begun = json.loads(harness.ciuic("status", run.id, "--json").stdout)["attempts"][0]["generations"]
    assert [item["number"] for item in begun] == [1], "it trains, though nobody has written it down yet"
    harness.ciuic("pause", run.id)
    assert run.history().state == "paused"
    assert not run.alive()
    kinds = [type(body) for body in run.events((ev.RequestTaken, ev.AttemptEnded, ev.RequestDone))]
    assert kinds == [ev.RequestTaken, ev.AttemptEnded, ev.RequestDone], (
        "who asked stands before what came of it"
    )
    saved = run.history().newest_checkpoint.step
    assert saved == 8
    resumed = harness.gate(saved + 2, attempt=2)
    harness.ciuic("resume", run.id)
    assert [item.attempt for item in run.events(ev.AttemptSubmitted)] == [1, 2]
    run.wait_at(resumed, ranks=2)
    harness.ciuic("cancel", run.id)
    assert run.history().state == "cancelled"
    assert not run.alive()


@pytest.mark.parametrize("watchdog", cases([True, False], default=[True]))
def test_what_is_set_without_a_supervisor_has_reached_the_agents_when_the_command_says_so(
    harness, watchdog
) -> None:
    run, _ = harness.standin_at(3, settings=[] if watchdog else [UNMANAGED])
    done = harness.ciuic("set", run.id, "lr_factor=0.5")
    assert "no supervisor is running" in done.stderr
    assert "cannot apply lr_factor=0.5 to a custom script: nothing changes unless" in done.stdout
    assert dict(read_control(run.directory).hot) == {"lr_factor": 0.5}


def test_resume_on_another_number_of_ranks(harness) -> None:
    run, _ = harness.standin_at(5)
    harness.supervise()
    wait_for(lambda: run.events(ev.SupervisorStarted), what="the supervisor")
    harness.ciuic("set", run.id, "optimizer.gradient_clipping=0.1", "log_level=debug")
    harness.ciuic("pause", run.id)
    wrong = harness.ciuic("resume", run.id, "--set", "job.node=1", check=False)
    assert wrong.returncode == 78
    assert 'did you mean "nodes"' in wrong.stderr
    paused = harness.ciuic("set", run.id, "lr_factor=0.5", check=False)
    assert paused.returncode == 1
    assert "resume it, then set it" in paused.stdout
    last = run.history().newest_checkpoint.step + 20
    settings = ("--set", "job.ranks_per_node=1", "--set", f"run.steps={last}")
    settings += ("--set", "optimizer.gradient_clipping=1.0")  # what run.toml says anyway
    harness.ciuic("resume", run.id, *settings)
    [changed] = run.events(ev.SettingsChanged)
    assert changed.changes == ("job.ranks_per_node: 2 → 1", f"run.steps: 40 → {last}")
    assert run.history().target_steps == last
    assert run.history().hot == {"log_level": "debug"}, "the newest word counts"
    run.wait_for_end()
    assert run.losses() == expected_losses(last)
    assert set(run.workers(attempt=2)) == {0}


@pytest.mark.slow  # tests/cluster/test_faults.py cancels a supervised run
def test_cancel_with_a_supervisor(harness) -> None:
    run, _ = harness.standin_at(3)
    process = harness.supervise("--until-done")
    run.settle()
    harness.ciuic("cancel", run.id)
    run.wait_for_end("cancelled")
    assert process.wait(30) == 0
    assert not run.alive()


@pytest.mark.slow  # a variant of cancelling without a supervisor
def test_a_run_with_the_watchdog_off_is_cancelled_when_its_owner_asks(harness) -> None:
    run, _ = harness.standin_at(3, settings=[UNMANAGED])
    harness.ciuic("cancel", run.id)
    assert run.history().state == "cancelled"
    assert not run.alive()


def test_looking_changes_nothing(harness) -> None:
    run = harness.standin(steps=10)
    assert harness.supervise("--until-done").wait(60) == 0
    before = sorted((path, path.stat().st_mtime_ns) for path in harness.root.path.rglob("*"))
    facts = check("status", run.status())
    assert (facts["state"], facts["step"], facts["target_step"]) == ("completed", 10, 10)
    assert facts["newest_checkpoint"]["step"] == 10
    rows = check("runs", harness.ciuic("status", "--json").stdout)["runs"]
    assert [row["run"] for row in rows] == [run.id]
    assert "attempts" not in rows[0]
    table = harness.ciuic("status", "--lang", "zh").stdout
    assert "已完成" in table
    assert "2 个 worker 都已完成，第 10 步" in table
    _no_english(table, harness.ciuic("status", run.id, "--lang", "zh").stdout)
    chinese = harness.ciuic("explain", run.id, "--lang", "zh").stdout
    _no_english(chinese)
    assert "目标 10 步" in chinese
    assert "触发告警（提示）：" in chinese
    detail = harness.ciuic("status", run.id[:12])
    assert "Finished" in detail.stdout
    story = harness.ciuic("explain", run.id)
    assert "attempt 1" in story.stdout
    assert check("explain", harness.ciuic("explain", run.id, "--json").stdout)["run"] == run.id
    saved = check("checkpoints", harness.ciuic("checkpoints", run.id, "--json").stdout)["checkpoints"]
    assert [item["step"] for item in saved] == [10, 5]
    told = check("report", harness.ciuic("report", run.id, "--json").stdout)
    assert (told["step"], told["metrics"]["rows"], len(told["checkpoints"])) == (10, 10, 2)
    assert "<svg" in harness.ciuic("report", run.id, "-o", "-").stdout
    lines = harness.ciuic("logs", run.id).stdout.splitlines()
    assert any("starts at step 0" in line for line in lines)
    assert len(harness.ciuic("logs", run.id, "--tail", "2").stdout.splitlines()) == 2
    assert sorted((path, path.stat().st_mtime_ns) for path in harness.root.path.rglob("*")) == before


def _no_english(*told: str) -> None:
    """No sentence of ours in it: three words in a row are one."""
    lines = [line for text in told for line in text.splitlines() if "--root" not in line]
    assert [line for line in lines if re.search(r"[a-z]{2,} [a-z]{2,} [a-z]{2,}", line)] == []


def test_an_unknown_run_names_the_nearest(harness) -> None:
    bare_run(harness.root, "tiny-1")
    bare_run(harness.root, "tiny-2")
    for command in ("status", "explain", "logs", "checkpoints", "pause"):
        done = harness.ciuic(command, "tiny-3", check=False)
        assert done.returncode == 1
        assert "nearest: tiny-" in done.stderr
    assert (
        "下没有任务 tiny-3；相近的：tiny-"
        in harness.ciuic("status", "tiny-3", "--lang", "zh", check=False).stderr
    )
    assert (
        "下没有任务 tiny-3；相近的：tiny-"
        in harness.ciuic("report", "tiny-3", check=False, CIUIC_LANG="zh").stderr
    )
    done = harness.ciuic("status", "tiny", check=False)
    assert done.returncode == 1
    assert "tiny-1, tiny-2" in done.stderr
    bare_run(harness.root, "tiny-20261224t222034-d0ce")
    assert "tiny-20261224t222034-d0ce" in harness.ciuic("status", "tiny").stdout, "who bears the whole name"


def test_no_runs_is_a_sentence(harness) -> None:
    done = harness.ciuic("status")
    assert "No runs under" in done.stdout
    assert "No supervisor" in done.stderr


@pytest.mark.parametrize(
    "command",
    [["status"], ["explain", "x"], ["cancel", "x"], ["supervise", "--once"], ["doctor"], ["report", "x"]],
    ids=lambda command: command[0],
)
def test_a_root_that_is_a_file_is_told_in_one_line(tmp_path, command) -> None:
    root = tmp_path / "runs.txt"
    root.write_text("no directory")
    done = run_ciuic(*command, "--root", root)
    assert done.returncode == 2
    assert (
        done.stderr
        == f"{root} is not a directory; --root (default: CIUIC_ROOT, or ./runs) is the directory of the runs\n"
    )


def test_a_completed_run_says_that_nothing_of_it_changes(harness) -> None:
    run = bare_run(harness.root, "good-1")
    wrong = harness.ciuic("set", run.run_id, "foo=1", check=False)
    assert wrong.returncode == 1
    assert "foo: unknown key" in wrong.stderr
    assert "--set foo" not in wrong.stderr
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.append(ev.StateChanged(state="completed", reason="x"))
    journal.close()
    for words in (("set", "lr_factor=0.5"), ("resume",), ("resume", "--set", "run.steps=90")):
        done = harness.ciuic(words[0], run.run_id, *words[1:], check=False)
        assert done.returncode == 1
        said = (
            f"{words[0]}: the run is completed and cannot be changed. To train further, start a new "
            f"run from its weights. With the built-in trainer: `ciuic export {run.run_id}`, then "
            "`ciuic submit CONFIG --set model.init_from=DIRECTORY` (and --set run.steps=N)"
        )
        assert done.stderr.splitlines() == [said]
    zh = harness.ciuic("resume", run.run_id, "--lang", "zh", check=False, LANG="zh_CN.UTF-8").stderr
    assert f"如需继续训练，请用它的权重新建任务。内置训练器的做法：先 `ciuic export {run.run_id}`" in zh


@pytest.fixture
def silent_slurm(tmp_path, monkeypatch):
    """Slurm's clients without a controller; the file holds a line for each question."""
    asked = tmp_path / "asked"
    asked.touch()
    (tmp_path / "bin").mkdir()
    for name in ("squeue", "scontrol", "sacct", "sinfo", "scancel", "sbatch", "srun"):
        script = tmp_path / "bin" / name
        script.write_text(
            f"#!/bin/sh\necho {name} >> {asked}\necho '{name}: error: Unable to contact slurm controller' >&2\nexit 1\n"
        )
        script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    return asked


def slurm_run(root, run_id):
    """A run whose job 7 was handed in."""
    run = bare_run(root, run_id, config_of(job={"executor": "slurm"}))
    write_control(run, Control(attempt=1, generation=1, phase=ControlPhase.PREPARE))
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.append(ev.AttemptIntended(attempt=1, tag="t", reason="x"))
    journal.append(ev.AttemptSubmitted(attempt=1, job_id="7"))
    journal.close()
    return run


def test_status_asks_a_silent_slurm_once_for_all_runs_and_says_so(harness, silent_slurm) -> None:
    for number in range(3):
        slurm_run(harness.root, f"t-{number}")
    done = harness.ciuic("status", "--json")
    assert len(check("runs", done.stdout)["runs"]) == 3
    assert done.stderr.splitlines() == [
        "Slurm does not answer (squeue: error: Unable to contact slurm controller): this output is based on files only"
    ]
    assert silent_slurm.read_text().split() == ["squeue"]
    assert "以上内容仅依据文件" in harness.ciuic("explain", "t-1", "--lang", "zh").stderr


def test_cancel_says_that_it_waits_for_slurm_and_for_how_long(harness, silent_slurm) -> None:
    run = slurm_run(harness.root, "t-1")
    done = harness.ciuic("cancel", run.run_id, "--wait", "4", check=False)
    assert done.returncode == 1
    assert "waiting for Slurm, at most 4 s (--wait)" in done.stderr
    assert "scancel" not in silent_slurm.read_text(), "nothing is ended before a complete look"
    assert "still pending when the time was up (squeue gave no answer" in done.stdout
    assert " The run is pending; " in done.stdout
    assert done.stdout.endswith("end it with `scancel 7` when Slurm answers\n")


def test_what_the_queue_has_not_heard_it_is_asked_again(root) -> None:
    run, now, answers = slurm_run(root, "t-1"), [0.0], [False, False, True]
    asked: list[bool] = []

    class Deaf:
        def cancel(self, job, *, force):
            asked.append(force)
            return answers[len(asked) - 1]

    book = JournalWriter(run, clock=time.time, epoch=1, guard=lambda: None)
    said: list[str] = []
    hands = ActionExecutor(
        journal=book, config=read_resolved(run.config), queue=Deaf(), clock=lambda: now[0], say=said.append
    )
    hands.execute(do.Cancel(attempt=1, reason="asked"))
    for now[0] in (1.0, 11.0, 12.0, 22.0, 33.0, 44.0):
        hands.retry_cancel()
    assert asked == [False] * 3, "each ten seconds, until it is heard"
    assert len(said) == 2
    book.close()


def test_one_run_that_cannot_be_read_does_not_hide_the_others(harness) -> None:
    good, broken = bare_run(harness.root, "good-1"), bare_run(harness.root, "broken-1")
    broken.config.write_text("[run")
    done = harness.ciuic("status", "--json")
    rows = {row["run"]: row for row in check("runs", done.stdout)["runs"]}
    assert set(rows) == {good.run_id, broken.run_id}
    assert rows[broken.run_id]["state"] == "unknown"
    assert "not TOML" in rows[broken.run_id]["reason"]
    shown = harness.ciuic("status", "--root", harness.root.path, CIUIC_ROOT="")
    assert f"--root {harness.root.path}" in shown.stderr.replace("'", ""), "the hint works as it stands"


@pytest.mark.parametrize("variables", [{"PYTHONIOENCODING": "gbk"}, {"LC_ALL": "C", "PYTHONUTF8": "0"}])
def test_a_terminal_that_cannot_show_a_glyph_ends_no_command(harness, variables) -> None:
    bare_run(harness.root, "good-1")
    command = [sys.executable, "-P", "-m", "ciuic", "status", "--root", harness.root.path]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def test_wrong_numbers_and_wrong_files_are_told(harness, tmp_path) -> None:
    run = bare_run(harness.root, "good-1")
    assert harness.ciuic("logs", run.run_id, "--tail", "-3", check=False).returncode == 2
    other = tmp_path / "notes.txt"
    other.write_text("no journal\n")
    done = run_ciuic("replay", str(other))
    assert done.returncode == 1
    assert "is not a journal" in done.stderr


# --- what is told

HUNG = ev.AlertQueued(id="f", key="failure:hang", severity="warning", title={}, text={}, receivers=())


def _with_incident(run) -> None:
    journal = Journal(run.journal, clock=time.time, epoch=0)
    for body in (HUNG, ev.StateChanged(state="failed", reason="the same failure twice")):
        journal.append(body)
    journal.close()


def _ack_and_silence(harness, run) -> None:
    done = harness.ciuic("ack", run.id)
    assert "acknowledged by" in done.stdout
    harness.ciuic("silence", run.id, "2h")
    alerts = run.status()["alerts"]
    assert alerts["acknowledged"]["keys"] == ["failure:hang"]
    assert 7000 < alerts["silenced"]["until"] - time.time() <= 7200
    shown = harness.ciuic("status", run.id, "--lang", "zh").stdout
    assert "确认：解决前不再重复通知" in shown
    assert "已静默到" in shown
    assert "已静默到" in harness.ciuic("status", "--lang", "zh").stdout
    harness.ciuic("silence", run.id, "off")
    assert run.status()["alerts"]["silenced"] is None
    told = [(item.request, bool(item.by)) for item in run.events(ev.RequestTaken)]
    assert told == [("ack", True), ("silence", True), ("silence", True)]
    assert not list(run.directory.requests.glob("*.json"))


def test_ack_and_silence_without_a_supervisor_do_nothing_else_to_the_run(harness) -> None:
    run = harness.adopt(bare_run(harness.root))
    _with_incident(run.directory)
    before = len(run.events(ev.Body))
    _ack_and_silence(harness, run)
    kinds = {type(body).__name__ for body in run.events(ev.Body)[before:]}
    assert kinds == {"RequestTaken", "RequestDone", "AlertsAcknowledged", "AlertsSilenced"}


def test_ack_and_silence_with_a_supervisor(harness) -> None:
    run = harness.adopt(bare_run(harness.root))
    _with_incident(run.directory)
    harness.supervise()
    wait_for(lambda: harness.log.exists() and "supervises" in harness.log.read_text())
    _ack_and_silence(harness, run)


def test_ack_without_an_incident_and_a_silence_of_no_length_are_refused(harness) -> None:
    run = bare_run(harness.root)
    done = harness.ciuic("ack", run.run_id, check=False)
    assert (done.returncode, "no open incident" in done.stdout) == (1, True)
    done = harness.ciuic("ack", run.run_id, "--lang", "zh", check=False)
    assert (done.returncode, done.stdout) == (1, f"{run.run_id}：当前没有待确认的故障\n")
    done = harness.ciuic("silence", run.run_id, "soon", check=False)
    assert (done.returncode, "30m" in done.stderr) == (2, True)
    assert harness.ciuic("silence", run.run_id, "30d", check=False).returncode == 2


def test_a_language_that_is_not_spoken_is_refused(harness) -> None:
    for command in (("status",), ("explain", "x"), ("checkpoints", "x")):
        done = harness.ciuic(*command, "--lang", "fr", check=False)
        assert (done.returncode, "zh or en" in done.stderr) == (2, True)
    harness.ciuic("status", "--lang", "zh_CN.UTF-8")


def test_a_state_that_nobody_keeps_true_is_said_with_its_age(harness) -> None:
    run, _ = harness.standin_at(1)
    assert (
        "No supervisor on this machine monitors this run"
        in harness.ciuic("status", run.id, "--lang", "en").stdout
    )
    harness.supervise()
    wait_for(lambda: harness.log.exists() and "supervises" in harness.log.read_text())
    assert "No supervisor" not in harness.ciuic("status", run.id, "--lang", "en").stdout


def test_one_look_at_a_run_whose_agents_have_left_calls_it_not_healthy() -> None:
    left = Heartbeat(node="n1", attempt=1, generation=1, sequence=9, phase=AgentPhase.RUNNING, done_code=75)
    stays = replace(left, node="n2", done_code=None)
    job = QueueReading(state=JobState.RUNNING)

    def seen(*nodes: NodeSeen) -> Observation:
        return Observation(attempt=1, generation=1, job=job, nodes=nodes)

    gone = NodeSeen(node="n1", beat=left, silent_s=0.0, alive=None)
    dead = NodeSeen(node="n2", beat=stays, silent_s=0.0, alive=False)
    assert all_left(seen(gone, dead))
    assert not all_left(seen(gone, replace(dead, alive=None)))
    assert not all_left(seen())


def test_a_wish_on_a_full_file_system_says_what_to_do(tmp_path) -> None:
    full = explained(OSError(errno.ENOSPC, "No space left on device"), tmp_path)
    assert "scancel" in full
    assert f"df -h {tmp_path}" in full
    assert explained(ValueError("no"), tmp_path) == "no"


def test_a_pause_that_is_not_done_yet_is_shown(harness) -> None:
    run = harness.standin(start=False)
    write_request(run.directory, Request(id="1", kind=RequestKind.PAUSE, by="li"))
    assert "Pending request from li: pause" in harness.ciuic("status", run.id).stdout
    assert "li 已请求、尚未完成：暂停" in harness.ciuic("status", "--lang", "zh").stdout


@pytest.mark.slow  # tests/cli/launch/test_run.py checks each attempt's environment
def test_a_later_attempt_finds_what_the_submitters_shell_found_and_takes_other_arguments(
    harness, tmp_path
) -> None:
    """The supervisor has activated no environment, loaded no module, and knows no token."""
    program, recipe = tmp_path / "env/bin/their-python", tmp_path / "own.toml"
    program.parent.mkdir(parents=True)
    program.symlink_to("/bin/sh")
    (tmp_path / "train.sh").write_text(
        'echo "libraries: $LD_LIBRARY_PATH token: ${THEIR_TOKEN:+set}"; exit "$1"'
    )
    recipe.write_text(
        '[run]\nsteps = 1\n[job]\ncommand = ["their-python", "train.sh", "78"]\nexport = ["THEIR_TOKEN"]\n'
        f'[alerts.wecom]\nbase_url = "{harness.bot.url}"\n'
    )
    shell = {"PATH": f"{program.parent}:{os.environ['PATH']}", "LD_LIBRARY_PATH": "/their/cuda"}
    submitted = harness.ciuic("submit", recipe, THEIR_TOKEN="untold", **shell)
    run = harness.adopt(harness.root.run(submitted.stdout.split()[-1]))
    harness.supervise()
    run.wait_for_end("failed")
    done = harness.ciuic(
        "resume",
        run.id,
        "--set",
        'job.command=["their-python", "train.sh", "0", "no.py"]',
        "--set",
        "checkpoint.keep_last=5",
        THEIR_TOKEN="untold",
    )
    assert done.stderr.count("warning: checkpoint.keep_last: no effect on a custom command") == 1
    assert "no.py was not found" in done.stderr
    assert f"→ ['their-python', '{tmp_path}/train.sh'" in done.stderr
    run.wait_for_end()
    log = run.directory.attempt(2).log("0").read_text()
    assert "libraries: /their/cuda" in log
    assert "token: set" in log
    assert "untold" not in run.directory.search_paths.read_text()


def test_checkpoints_of_a_program_of_ones_own_are_not_denied(harness) -> None:
    run = harness.standin(start=False)
    run.directory.config.write_text(
        run.directory.config.read_text().replace('foreign_glob = ""', 'foreign_glob = "model_*.pt"')
    )
    for name in ("model_30.pt", "model_4.pt", "model_best.pt"):
        (run.directory.path / name).touch()
    assert f"step 30, {run.directory.path}/model_30.pt" in harness.ciuic("checkpoints", run.id).stdout
