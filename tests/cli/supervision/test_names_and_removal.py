"""How commands find a run, `ciuic rm`, and a directory that is deleted under its job."""

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from ciuic.cli.supervision.commands.rm import rm
from ciuic.config import dump
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal
from ciuic.formats.layout import Root
from ciuic.supervisor.adapters import runs as _runs
from ciuic.supervisor.adapters.runs import NoSuchRunError, find_active, find_newest, find_run, runs_under
from ciuic.supervisor.service.removal import remove
from ciuic.system.files import replace_file
from tests.cli.launch.test_commands import clients
from tests.commands import run_ciuic
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.view.stored import append
from tests.waiting import wait_for

OLD, NEW, OTHER = "train-20260101t000000-ffff", "train-20260102t000000-1a2b", "tiny-20260103t000000-0c0c"


def stopped(run, state):
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.replay()
    journal.append(ev.StateChanged(state=state, reason="test"))
    journal.close()
    return run


@pytest.fixture
def three(root):
    return [bare_run(root, run_id) for run_id in (OLD, NEW, OTHER)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [("", OTHER), ("train", NEW), ("tr", NEW), ("ffff", OLD), ("20260101t000000-ffff", OLD), (OLD, OLD)],
)
def test_a_name_a_suffix_or_nothing_selects_a_run(root, three, name, expected):
    assert find_newest(root, name).run_id == expected


def test_of_one_second_the_later_run_is_the_newest(root):
    bare_run(root, "a-20260101t000000-ffff")
    time.sleep(0.002)  # the journal's resolution
    later = bare_run(root, "a-20260101t000000-0000")
    assert find_newest(root, "a") == later


@pytest.mark.parametrize("name", ["t", "fff", "nothing", "..", "\0"])
def test_a_guess_is_refused(root, three, name):
    with pytest.raises(NoSuchRunError):
        find_newest(root, name)


@pytest.mark.parametrize(
    "form", ["runs/{}", "runs/{}/", "./runs/../runs/{}", "{1}/runs/{0}", "runs/{}/attempts/.."]
)
def test_a_directory_selects_a_run_under_any_root(three, tmp_path, monkeypatch, form):
    monkeypatch.chdir(tmp_path)
    assert find_run(Root(path=tmp_path / "elsewhere"), form.format(OLD, tmp_path)) == three[0]


def test_a_request_goes_to_the_only_active_run_of_a_name(root, three):
    with pytest.raises(NoSuchRunError, match="several"):
        find_active(root, "train")
    stopped(three[1], "cancelled")
    assert find_active(root, "train") == three[0]
    stopped(three[0], "failed")
    assert find_active(root, "train") == three[1]


@pytest.mark.parametrize("command", ["explain", "checkpoints", "report"])
def test_read_only_commands_need_no_run(root, three, command):
    done = run_ciuic(command, "--json", "--root", root.path)
    assert done.returncode == 0, done.stderr
    assert OTHER in done.stdout
    assert done.stderr == f"newest run: {OTHER}\n"


def test_rm_frees_what_only_the_run_holds(root, three, tmp_path):
    run, outside = stopped(three[0], "failed"), tmp_path / "output"
    outside.mkdir()
    (outside / "model").write_bytes(b"x" * 3_000_000)
    (run.checkpoints / "shard").write_bytes(os.urandom(2_000_000))
    os.link(run.checkpoints / "shard", run.checkpoints / "again")
    os.link(outside / "model", run.checkpoints / "protected")
    (run.path / "link").symlink_to(outside)
    run.checkpoints.chmod(0o555)
    assert "would remove" in run_ciuic("rm", "--dry-run", "ffff", "--root", root.path).stdout
    done = run_ciuic("rm", "ffff", "--root", root.path)
    names = "checkpoints/again, checkpoints/protected, checkpoints/shard"
    assert (done.returncode, done.stdout) == (0, f"removed {OLD}: 2.0 MB freed, including {names}\n")
    assert sorted(path.name for path in root.path.iterdir()) == [OTHER, NEW]
    assert (outside / "model").stat().st_size == 3_000_000


def test_rm_takes_no_guess_and_no_paused_or_active_run(root, three):
    stopped(three[0], "completed"), stopped(three[1], "paused")
    for arguments, said in [
        ((), "--ended"),
        (("train",), "several"),
        (("",), "no run"),
        (("tiny",), "ciuic cancel"),
    ]:
        done = run_ciuic("rm", *arguments, "--root", root.path)
        assert done.returncode != 0
        assert said in done.stderr
        assert len(runs_under(root)) == 3
    assert "删除" in run_ciuic("rm", "tiny", "--lang", "zh", "--root", root.path).stderr
    assert run_ciuic("rm", "--ended", "--root", root.path).returncode == 0
    assert runs_under(root) == [three[2], three[1]]


def test_rm_keeps_a_run_that_an_active_one_starts_from(root):
    base = stopped(bare_run(root, OLD), "completed")
    bare_run(root, NEW, config_of(job={"command": ["train", str(base.exports / "step-1")]}))
    done = run_ciuic("rm", OLD, "--root", root.path)
    assert (done.returncode, base.path.exists()) == (1, True)
    assert NEW in done.stderr


def test_rm_refuses_a_running_job_whatever_the_journal_says(harness):
    run, _ = harness.standin_at(1)
    stopped(run.directory, "cancelled")
    done = harness.ciuic("rm", run.id, check=False)
    assert (done.returncode, run.directory.config.exists()) == (1, True)
    assert "is active" in done.stderr


@pytest.mark.parametrize("what", ["run", pytest.param("root", marks=pytest.mark.slow)])
def test_a_deleted_directory_is_reported_and_its_job_can_be_cancelled(harness, what):
    harness.gate(2)
    run, other = harness.standin(), harness.standin()
    harness.supervise()
    run.wait_for_state("running"), other.wait_for_state("running")
    subprocess.run(["rm", "-rf", run.directory.path if what == "run" else harness.root.path], check=False)
    wait_for(
        lambda: [text for text in harness.bot.texts() if f"ciuic cancel {run.id}" in text], what="the alert"
    )
    assert f"ciuic cancel {run.id}" in harness.ciuic("status", check=False).stderr
    assert f"ciuic cancel {run.id}" in harness.ciuic("explain", check=False).stderr
    assert f"ciuic cancel {run.id}" in harness.ciuic("explain", run.id, check=False).stderr
    harness.ciuic("cancel", run.id[-4:])
    assert not run.agents(1)
    assert other.agents(1)
    harness.ciuic("cancel", other.id)
    shutil.rmtree(run.directory.path, ignore_errors=True)


def test_rm_names_the_exports_that_go_with_a_run(root, three):
    (stopped(three[0], "completed").exports / "step-4-bf16").mkdir(parents=True)
    done = run_ciuic("rm", "--dry-run", OLD, "--root", root.path)
    assert "including exports/step-4-bf16" in done.stdout


def test_rm_ended_skips_each_run_that_holds_a_model(root, three):
    models = [
        "exports/step-4-bf16",
        "checkpoints/step-000000004-a0001-g0001",
        "protected/kept/training-before-jump/a0001-g0001-1-saved",
        "restored",
        "my-output",
        "saves/model.safetensors",
        "attempts/0001/model.pt",
    ]
    runs = [stopped(bare_run(root, f"model-{number}"), "failed") for number in range(len(models))]
    for run, model in zip(runs, models, strict=True):
        (run.path / model).mkdir(parents=True)
        (run.path / model / "weights").write_bytes(b"weights")
    stopped(three[0], "completed")
    (stopped(three[1], "completed").path / "model.pt").write_bytes(b"weights")
    done = run_ciuic("rm", "--ended", "--root", root.path)
    assert (done.returncode, set(runs_under(root))) == (0, {*runs, *three[1:]})
    for run, model in zip(runs, models, strict=True):
        assert any(model in line and f"ciuic rm {run.run_id}" in line for line in done.stdout.splitlines())
    assert run_ciuic("rm", runs[0].run_id, "--root", root.path).returncode == 0
    assert not runs[0].path.exists()


@pytest.mark.parametrize(("ended", "code"), [(True, 0), (False, 1)])
def test_rm_does_not_wait_for_a_job_that_was_given_up_with_its_lost_node(
    root, tmp_path, monkeypatch, ended, code
):
    run = bare_run(root, OLD, config_of(job={"executor": "slurm", "command": ["true"]}))
    append(run, "attempt-submitted", attempt=1, job_id="9")
    if ended:
        append(run, "attempt-ended", attempt=1, job_state="gone", reason="")
    append(run, "state-changed", state="cancelled", reason="")
    row = f"echo '9|COMPLETING|None|n2|{OLD}|ciuic:{OLD}:a0001'"
    monkeypatch.setenv("PATH", clients(tmp_path / "bin", squeue=row))
    done = run_ciuic("rm", OLD, "--root", root.path)
    assert (done.returncode, "marked them down" in done.stderr) == (code, not ended), done.stderr


def test_rm_of_all_ended_runs_reads_the_settings_of_each_a_fixed_number_of_times(root, monkeypatch):
    runs = [
        stopped(bare_run(root, f"train-20260101t000000-{number:04}"), "completed") for number in range(20)
    ]
    opened, path_open = [], Path.open
    monkeypatch.setattr(Path, "open", lambda path, *a, **k: opened.append(path) or path_open(path, *a, **k))
    monkeypatch.setattr(_runs, "find_run", lambda *_: pytest.fail("each call lists the root"))
    rm(root=root.path, ended=True, dry_run=True)
    assert 0 < opened.count(runs[0].config) < len(runs) / 2


def test_rm_sees_settings_that_changed_since_it_read_them(root):
    base, other = stopped(bare_run(root, OLD), "completed"), bare_run(root, NEW)
    assert remove(base, dry_run=True) > 0
    replace_file(other.config, dump(config_of(job={"command": ["train", str(base.exports)]})).encode())
    with pytest.raises(ValueError, match=NEW):
        remove(base, dry_run=True)
