"""The mistakes of a first run are told with their real cause first, and with advice that works."""

import os
import shlex
import sys
from pathlib import Path

import pytest

from ciuic.cli.launch.command_warnings import command_warnings, require_script, restart_warnings
from ciuic.cli.launch.settings import load_script
from ciuic.config import ConfigError, parse
from ciuic.config.sections.job import Job
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RunDir
from ciuic.supervisor.core.alerting.alert import advice
from ciuic.supervisor.core.detect.causes import End, explain
from ciuic.supervisor.core.policy.resuming import would_start_over
from tests.ciuic_hook.resume.test_policy import config
from tests.cli.launch.test_commands import clients
from tests.commands import run_ciuic
from tests.supervisor.core import make
from tests.supervisor.runs import bodies, history
from tests.waiting import wait_for

NO_CLUSTER = """cat >&2 <<END
sbatch: error: resolve_ctls_from_dns_srv: res_nsearch error: Unknown host
sbatch: error: fetch_config: DNS SRV lookup failed
sbatch: error: _establish_config_source: failed to fetch config
sbatch: fatal: Could not establish a configuration source
END
exit 1"""
UNUSABLE = "echo 'scontrol: fatal: Unable to process configuration file' >&2; exit 1"
DOWN = "echo 'error: Unable to contact slurm controller (connect failure)' >&2; exit 1"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("CIUIC_", "SLURM_"))]:
        monkeypatch.delenv(name)


def start(*command, options=()):
    done = run_ciuic("run", "--executor", "local", "--root", "else where", *options, "--", *command)
    assert done.returncode == 0, done.stderr
    return RunDir(path=Path("else where", done.stdout.split()[-1]).absolute()), done.stderr


def finish(run):
    """The lines of the last alert."""
    assert run_ciuic("supervise", "--until-done", "--root", run.path.parent).returncode == 0
    return bodies(run, ev.AlertQueued)[-1].text["en"].splitlines()


def ask(command, run, *words):
    return run_ciuic(command, run.run_id, "--root", run.path.parent, *words)


def test_an_import_error_comes_first_and_the_advised_command_starts_from_the_beginning():
    Path("train.py").write_text("import no_such_package")
    run, said = start(sys.executable, "train.py")
    assert "a failure stops the run" in said
    title, first, *_ = finish(run)
    assert title.endswith("stopped: import failed")
    assert "ModuleNotFoundError: … at train.py:1" in first
    assert "'no_such_package' (cause: import failed); stopped: no known way to resume" in history(run).reason
    assert advice(bodies(run, ev.Judged)[0]) in ask("explain", run).stdout.splitlines()[-1]
    Path("train.py").write_text("")
    advised = ask("explain", run).stdout.splitlines()[-1].partition("ciuic resume")[2]
    done = run_ciuic("resume", *shlex.split(advised))
    assert (done.returncode, "starts from the beginning" in done.stdout) == (0, True), done.stderr
    finish(run)
    assert history(run).state == "completed"


def test_a_killed_script_that_was_not_seen_to_train_is_not_started_over():
    run, _ = start(sys.executable, "-c", "import os; os.kill(os.getpid(), 9)")
    assert "SIGKILL" in finish(run)[1]
    assert "checkpoint.without_resume=restart" in ask("explain", run).stdout.splitlines()[-1]
    done = ask("resume", run)
    assert (done.returncode, "might start over" in done.stdout) == (1, True)
    assert "might start over" not in done.stderr
    assert len(history(run).attempts) == 1


@pytest.mark.parametrize(("after_s", "refused"), [(5, False), (600, True)])
def test_a_paused_script_is_started_over_only_if_it_was_still_starting(after_s, refused):
    paused = ev.Event(seq=9, time=9_000.0 + after_s, epoch=1, body=ev.StateChanged(state="paused", reason=""))
    past = fold([*make.events(*make.BEGUN[:4]), paused])
    assert (
        would_start_over(make.seen(make.bare(0), make.bare(1)), past, config(without_resume="stop"))
        == refused
    )


def test_the_advice_for_a_deleted_environment_is_not_that_for_the_failure_before():
    Path("python").symlink_to(sys.executable)
    program = "import os; os.unlink('python'); os.kill(os.getpid(), 9)"
    run, _ = start("./python", "-c", program, options=["--set", "checkpoint.resume=self"])
    assert finish(run)[0].endswith("stopped: program missing or not executable")
    assert "deleted virtual environment" in ask("explain", run).stdout.splitlines()[-1]


def test_a_missing_interpreter_and_a_question_get_their_own_fix():
    Path("train.py").write_text("#!/no/such/venv/bin/python\n")
    Path("train.py").chmod(0o755)
    fixes = {
        start("./train.py")[0]: "the interpreter in its #! line",
        start(sys.executable, "-c", "input('Continue? ')")[0]: "its standard input is empty",
        start(sys.executable, "-c", "import getpass; getpass.getpass()")[0]: "jobs have no terminal",
    }
    for run, fix in fixes.items():
        assert fix in "\n".join(finish(run))
    log = ask("logs", next(iter(fixes))).stdout
    assert "'/no/such/venv/bin/python' (cannot start ./train.py)" in log
    assert "Traceback" not in log


POPEN = [
    '  File "/usr/lib/python3.11/subprocess.py", line 1901, in _execute_child',
    "    raise child_exception_type(errno_num, err_msg, err_filename)",
    "FileNotFoundError: [Errno 2] No such file or directory: './train.py'",
]
TORCHRUN = ["    ^^^^^^", '  File "/v/torch/subprocess_handler/subprocess_handler.py", line 68, in _popen']


@pytest.mark.parametrize(
    ("code", "lines", "entry"),
    [
        (127, ["timeout: failed to run command 'trainer': No such file or directory"], "exit-not-found"),
        (1, [*TORCHRUN, *POPEN], "command-missing"),
        (1, POPEN, "python-exception"),
    ],
)
def test_a_program_that_a_launcher_cannot_start_is_not_missing_data(code, lines, entry):
    found = explain(End(rank=0, node="n", code=code, step=0, phase="", recorded=True, lines=tuple(lines)))
    assert (found.entry, found.what.endswith(lines[-1])) == (entry, True)


def test_a_misspelled_script_is_refused_before_a_run_is_created():
    Path("train.py").touch()
    done = run_ciuic("run", "--executor", "local", "--", sys.executable, "trian.py")
    assert (done.returncode, 'did you mean "train.py"' in done.stderr) == (78, True)
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("command", "settings", "refused"),
    [
        ("python3 -u no.py", {}, True),
        ("bash no.sh", {}, True),
        ("torchrun --standalone --nproc_per_node 2 no.py", {}, True),
        ("python no.py", {"setup": ["cd src"]}, False),
        ("python no.py", {"executor": "slurm"}, False),
        ("python here --config no.py", {}, False),
        ("python -m tool no.py", {}, False),
        ("bash -c no.sh", {}, False),
        ("bash on-path.sh", {}, False),
        ("torchrun -m tool --config no.py", {}, False),
        ("torchrun --standalone here --config no.py", {}, False),
        ("docker run image python no.py", {}, False),
    ],
)
def test_only_a_script_that_is_certainly_missing_is_refused(
    command, settings, refused, tmp_path, monkeypatch
):
    Path("here").touch()
    monkeypatch.setenv("PATH", clients(tmp_path / "bin", **{"on-path.sh": ""}))
    job = Job(command=command.split(), workdir=str(tmp_path), expand_variables=False, **settings)
    if refused:
        with pytest.raises(ConfigError):
            require_script(job, "ciuic run")
    else:
        require_script(job, "ciuic run")


def with_slurm(tmp_path, monkeypatch, others, sbatch):
    scripts = dict.fromkeys(("scontrol", "sinfo", "squeue", "sacct", "scancel", "srun"), others)
    monkeypatch.setenv("PATH", clients(tmp_path / "bin", sbatch=sbatch, **scripts))
    return run_ciuic("run", "--", "true")


@pytest.mark.parametrize("client", [NO_CLUSTER, UNUSABLE], ids=["absent", "unusable"])
def test_slurm_without_a_cluster_is_refused_before_a_run_is_created(client, tmp_path, monkeypatch):
    done = with_slurm(tmp_path, monkeypatch, client, client)
    assert done.returncode == 78
    assert "Slurm is not configured on this machine" in done.stderr
    assert "--executor local" in done.stderr
    assert not Path("runs").exists()


def test_a_run_fails_at_once_if_only_sbatch_says_that_there_is_no_cluster(tmp_path, monkeypatch):
    done = with_slurm(tmp_path, monkeypatch, "exit 1", NO_CLUSTER)
    assert (done.returncode, "--executor local" in done.stderr, "DNS" in done.stderr) == (1, True, False)
    assert run_ciuic("supervise", "--until-done").returncode == 0
    assert history(RunDir(path=Path("runs", done.stdout.strip()))).state == "failed"


def test_a_controller_that_is_down_is_tried_again(tmp_path, monkeypatch):
    done = with_slurm(tmp_path, monkeypatch, DOWN, DOWN)
    assert "The supervisor will try to start this run" in done.stderr

    def submits():
        line = run_ciuic("explain", done.stdout.strip()).stdout.splitlines()[-1]
        return "submits an attempt" in line and line

    assert "ciuic submit" not in wait_for(submits, what="the end of the back-off")


def test_a_script_that_names_trainer_gets_no_warning_about_restarts():
    Path("train.py").write_text("Trainer = None")
    run, said = start(sys.executable, "train.py", options=["--nodes", "2"])
    finish(run)
    assert "a failure stops the run" not in said
    assert 'all 2 "nodes" run on this machine' in said


@pytest.mark.parametrize(("key", "advice"), [("lora_rank", "has no LoRA"), ("q_lora_rnk", '"q_lora_rank"')])
def test_lora_is_not_taken_for_a_setting_of_the_architecture(key, advice):
    with pytest.raises(ConfigError, match=advice):
        parse({"model": {key: 8}}, source="recipe", bases=[])


@pytest.mark.parametrize(
    ("line", "warned"),
    [
        ('srun python "$@"', True),
        ("srun python plain.py  # not hf.py", True),
        ('srun torchrun \\\n "hf.py"', False),
        ("llamafactory-cli train a.yaml", False),
    ],
)
def test_an_sbatch_script_that_will_not_be_restarted_gets_a_warning(line, warned):
    Path("plain.py").touch()
    Path("hf.py").write_text("from transformers import Trainer")
    Path("job.sbatch").write_text(f"#!/bin/bash\n#SBATCH -t 5\n{line}\n")
    settings, _ = load_script(Path("job.sbatch"), (), ["plain.py"], ["job.executor=local"])
    assert ("a failure stops the run" in "".join(restart_warnings(settings))) == warned


@pytest.mark.parametrize(
    ("line", "warned"),
    [
        ('read -p "Go? " x', True),
        ("read -n 1 -rp Go", True),
        ("read -r x <list", False),
        ("# read -p x", False),
    ],
)
def test_a_shell_script_that_prompts_gets_a_warning(line, warned, tmp_path):
    Path("run.sh").write_text(f"set -e\n{line}\n")
    job = Job(command=["./run.sh"], workdir=str(tmp_path))
    assert ("line 2 of the script asks for input" in "".join(command_warnings(job))) == warned


def test_an_empty_slurm_conf_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_CONF", "")
    done = with_slurm(tmp_path, monkeypatch, DOWN, DOWN)
    assert (done.returncode, "SLURM_CONF is empty" in done.stderr) == (78, True)


def test_a_local_script_that_calls_srun_is_told_so(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", clients(tmp_path / "bin", srun=NO_CLUSTER.replace("sbatch", "srun")))
    run, _ = start("sh", "-c", "srun true")
    assert finish(run)[0].endswith("srun without a configured Slurm")
    assert "remove srun" in ask("explain", run).stdout.splitlines()[-1]


@pytest.mark.parametrize(("rest", "quoted"), [("", ""), ("no more shards", ": no more shards")])
def test_a_progress_bar_is_not_quoted_as_the_error(rest, quoted):
    lines = ("loading", f"  4%|#         | 5/120 [00:01<00:32,  3.59it/s]{rest}")
    found = explain(End(rank=1, node="n", code=7, step=0, phase="", recorded=True, lines=lines))
    assert found.what == f"failed with exit code 7{quoted}"


@pytest.mark.parametrize(
    ("command", "warned"), [("./a.sh", True), ("bash a.sh", True), ("./a.py", True), ("python a.py", False)]
)
def test_windows_line_endings_are_named_where_they_break_the_start(command, warned, tmp_path):
    Path(command.split()[-1]).write_bytes(b"#!/usr/bin/env any\r\n")
    job = Job(command=command.split(), workdir=str(tmp_path))
    assert ("dos2unix" in "".join(command_warnings(job))) == warned


@pytest.mark.parametrize(
    ("program", "checkpoint", "warned"),
    [
        ("import torch", {}, True),
        ("import torch", {"foreign_glob": "out/step-*"}, False),
        ("from accelerate import Accelerator", {}, False),
        ("import torch.distributed.checkpoint as dcp", {}, False),
    ],
)
def test_resume_arguments_that_would_find_no_checkpoint_get_a_warning(program, checkpoint, warned):
    Path("train.py").write_text(program)
    job = {"command": ["python", "train.py"], "workdir": str(Path.cwd())}
    checkpoint = {"resume_args": ["--resume", "{checkpoint}"], "without_resume": "stop", **checkpoint}
    settings = parse({"job": job, "checkpoint": checkpoint}, source="recipe", bases=[])
    assert ["without foreign_glob" in line for line in restart_warnings(settings)] == [True] * warned
