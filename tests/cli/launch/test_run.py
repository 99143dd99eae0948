"""`ciuic run`: what the command gets, what the run directory keeps, and what is requested from Slurm."""

import json
import os
import stat
import sys
from pathlib import Path

import pytest

from ciuic.cli.launch.job_defaults import with_defaults
from ciuic.config import parse, read_resolved
from ciuic.formats.layout import Root, RunDir
from ciuic.slurm.scheduler.queue import Job, LocalQueue
from ciuic.slurm.scheduler.squeue import Answer
from ciuic.slurm.submission import environment
from ciuic.system.files import FileLock
from tests.commands import run_ciuic
from tests.waiting import wait_for

TOKEN, PASSWORD = "hf_" + "aB3" * 11, "swordfish-99"
RECORD = """
import json, os, sys
print(sys.argv, os.environ.get("HF_TOKEN"))
with open(os.environ["RECORD"] + os.environ["CIUIC_ATTEMPT"], "w") as file:
    json.dump({"argv": sys.argv[1:], "cwd": os.getcwd(), "env": dict(os.environ)}, file)
sys.exit(os.environ["CIUIC_ATTEMPT"] == "1")
"""


def shell(**variables: str) -> dict[str, str]:
    dropped = ("CIUIC_", "CUDA_", "SBATCH_", "OMP_")
    return {name: value for name, value in os.environ.items() if not name.startswith(dropped)} | variables


def test_every_attempt_gets_the_callers_arguments_and_variables_and_no_secret_is_stored(tmp_path):
    project, record = tmp_path / "my $HOME project", tmp_path / "record"
    project.mkdir()
    (project / "Train_Model.py").write_text(RECORD)
    kept = {
        "RECORD": str(record),
        "MAX_TOKENS": "7",
        "BASH_FUNC_module%%": "() { echo 加载\n}",
        "ODD": "\udcff",
        "SSH_TTY": "/dev/pts/0",
        "SLURM_JOB_ID": "1",
        "SLURM_NTASKS": "4",
    }
    caller = shell(**kept, HF_TOKEN=TOKEN)
    arguments = [
        "$HOME",
        "~/a",
        "Train_Model.py",
        "--set",
        "",
        "--hub_token",
        TOKEN,
        f"--password={PASSWORD}",
    ]
    command = [sys.executable, "Train_Model.py", *arguments]
    settings = ["--set", "checkpoint.resume=self", "--set", "supervisor.in_place_limit=0"]
    done = run_ciuic("run", "--executor", "local", *settings, "--", *command, cwd=project, env=caller)
    assert done.returncode == 0, done.stderr
    run = RunDir(path=project / "runs" / done.stdout.splitlines()[-1])
    assert run.run_id.startswith("train-model-")
    for said in ("executor local", "HF_TOKEN", "SECRET_PASSWORD", "supervise --root"):
        assert said in done.stderr
    bare = {name: value for name, value in os.environ.items() if name.startswith("TEST_OWNER_")}
    bare |= {name: caller[name] for name in environment.read(run).secrets if name in caller}
    bare |= {"PATH": "/nowhere", "SECRET_PASSWORD": PASSWORD, "SUPERVISORS_OWN": "1"}
    supervised = run_ciuic("supervise", "--until-done", cwd=project, env=bare)
    assert supervised.returncode == 0, supervised.stderr
    first, second = (json.loads(Path(f"{record}{attempt}").read_text()) for attempt in (1, 2))
    assert (first["argv"], second["argv"], first["cwd"]) == (arguments, arguments, str(project))
    assert first["env"].items() >= {**kept, "HF_TOKEN": TOKEN}.items()
    assert not {"RANK", "CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS"} & set(first["env"])

    assert read_resolved(run.config).checkpoint.without_resume == "stop"
    own = {name for name in first["env"] if name.startswith("CIUIC_")} | {"PYTHONPATH", "BASH_ENV"}
    differing = {name for name, _ in first["env"].items() ^ second["env"].items()} - own
    assert not differing
    assert "SECRET_PASSWORD stands for a secret in the command" in done.stderr

    stored = b"".join(path.read_bytes() for path in run.path.rglob("*") if path.is_file())
    for secret in (TOKEN, PASSWORD):
        assert secret.encode() not in stored + (done.stdout + done.stderr).encode()
    assert stat.S_IMODE((run.path / "environment.json").stat().st_mode) == 0o600


def test_a_running_supervisor_is_not_asked_for(tmp_path):
    place = Root(path=tmp_path / "runs").supervisor(os.getuid())
    place.path.mkdir(parents=True)
    lock = FileLock(place.lock)
    assert lock.acquire()
    done = run_ciuic("run", "--executor", "local", "true", cwd=tmp_path, env=shell())
    lock.release()
    assert (done.returncode, "supervise" in done.stderr) == (0, False)
    job = Job(run=RunDir(path=tmp_path / "runs" / done.stdout.splitlines()[-1]), attempt=1)
    wait_for(lambda: LocalQueue().poll([job])[job.key].state.ended, what="the end of the job")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--gpus-per-node", "8", "--", "true"], "8 workers: true"),
        (["--ranks-per-node", "2", "--", "env", "torchrun", "a"], "1 worker: env torchrun a"),
        (
            ["true", "--nodes", "2", "--token", TOKEN],
            "1 worker: true --nodes 2 --token '{secret:SECRET_TOKEN}'",
        ),
    ],
)
def test_a_dry_run_shows_the_starts(tmp_path, words, said):
    done = run_ciuic("run", "--executor", "local", "--dry-run", *words, cwd=tmp_path, env=shell())
    assert said in done.stdout, done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--", "no-such-program"], "was not found"),
        (["--", "python train.py"], "separate words"),
        (["--", "true", "\udcff"], "UTF-8"),
        (["--time", "soon", "--", "true"], "job.time_limit_min"),
        (["--nodes", "2", "--", "env", "torchrun", "--standalone", "a.py"], "--standalone"),
    ],
)
def test_what_cannot_work_is_refused_before_a_run_exists(tmp_path, words, said):
    done = run_ciuic("run", "--executor", "local", *words, cwd=tmp_path, env=shell())
    assert (done.returncode, said in done.stderr) == (78, True), done.stderr
    assert not list(tmp_path.iterdir())


PARTITIONS = """\
PartitionName=gpu Default=YES DefaultTime=NONE MaxTime=1-00:00:00 JobDefaults=(null)
PartitionName=debug Default=NO MaxTime=00:04:00 JobDefaults=DefCpuPerGPU=4
PartitionName=long Default=NO MaxTime=UNLIMITED JobDefaults=(null)
"""
NODES = "48|gpu:a100:8(S:0-1)\n128|gpu:h100:8(S:0-1),nic:2\n4|(null)\n"


@pytest.mark.parametrize(
    ("given", "minutes", "signal_s", "cpus"),
    [
        ({}, 1440, 300, 0),
        ({"gpus_per_node": 4}, 1440, 300, 24),
        ({"gpus_per_node": 4, "partition": "debug"}, 4, 60, 0),
        ({"ranks_per_node": 8, "partition": "long"}, 7 * 1440, 300, 4),
        ({"command": ["torchrun", "--nproc_per_node=2"], "time_limit_min": "2:00"}, 2, 30, 2),
        ({"gpus_per_node": 4, "sbatch": {"cpus-per-gpu": "2"}}, 1440, 300, 0),
    ],
)
def test_defaults_fit_the_partition(given, minutes, signal_s, cpus):
    def ask(command):
        return Answer(code=0, out=PARTITIONS if command[0] == "scontrol" else NODES, err="")

    job = with_defaults({"executor": "slurm", **given}, ask)
    assert (job["time_limit_min"], job["signal_before_limit_s"], job["cpus_per_node"]) == (
        minutes,
        signal_s,
        cpus,
    )


def test_a_slurm_job_inherits_no_gpus_from_the_job_that_submits_it():
    config = parse(
        {"job": {"executor": "slurm", "command": ["true"], "inherit_environment": True}},
        source="test",
        bases=[],
    )
    profile = {"SLURM_CONF": "/etc/slurm.conf", "SLURM_MPI_TYPE": "pmix", "CUDA_VISIBLE_DEVICES": "3"}
    assert environment.select(config, profile).variables == profile
    assert set(environment.select(config, profile | {"SLURM_JOB_ID": "1"}).variables) == {"SLURM_CONF"}


def test_check_says_how_a_recipe_starts_and_that_it_cannot_resume(tmp_path):
    assert run_ciuic("init", "--command", "env torchrun train.py", cwd=tmp_path).returncode == 0
    (tmp_path / "train.py").touch()
    done = run_ciuic("check", "ciuic.toml", cwd=tmp_path)
    assert f"starts once, in {tmp_path}; torchrun starts the ranks" in done.stdout
    assert "warning: checkpoint: no way to resume" in done.stdout
    declared = run_ciuic("check", "ciuic.toml", "--set", "checkpoint.resume=self", cwd=tmp_path)
    assert "warning" not in declared.stdout + declared.stderr


def test_sbatch_options_that_collide_with_settings_are_named(tmp_path):
    options = 'sbatch = { time = "5", ntasks = "16", exclusive = true }'
    (tmp_path / "a.toml").write_text(f'[job]\nexecutor = "slurm"\ncommand = ["true"]\n{options}\n')
    lines = run_ciuic("check", "a.toml", cwd=tmp_path, env=shell()).stderr.splitlines()
    assert [line.split(": ")[1] for line in lines] == ["job.sbatch.time", "job.sbatch.ntasks"]
