"""`--follow` on a real Slurm: with a job of its own, and inside `salloc` or a batch job."""

import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
import tomli_w

from ciuic.formats.journal import events as ev
from ciuic.slurm.submission.allocation import parse_allocation
from ciuic.supervisor.adapters.runs import runs_under
from tests.cluster.conftest import events, history, hit
from tests.commands import run_ciuic
from tests.terminal import CIUIC, Terminal
from tests.waiting import wait_for

QUICK = ["--set=supervisor.queue_s=1", "--set=supervisor.backoff_s=0.2", "--set=node.preflight=false"]
QUICK += ["--set=alerts.wecom=[]"]


@pytest.fixture
def allocate(field):
    """Starts `salloc --no-shell`; returns the environment of a shell in that allocation."""
    made = []

    def start(*options):
        done = subprocess.run(["salloc", "--no-shell", *options], capture_output=True, text=True, check=True)
        made.append(re.search(r"Granted job allocation (\d+)", done.stderr)[1])
        return field.environment | {"SLURM_JOB_ID": made[-1]}

    yield start
    field.cluster.run("scancel", *made, check=False)


def recipe(field, tmp_path, **sections):
    path = tmp_path / "recipe.toml"
    field.hold(12, 25)
    settings = field.recipe(**sections)
    del settings["data"]
    path.write_text(tomli_w.dumps(settings))
    return path


def only_run(field):
    field.runs += wait_for(lambda: runs_under(field.root), what="the run")
    return field.runs[-1]


def jobs(field):
    return field.cluster.run("squeue", "--noheader", "--format=%i").split()


def steps(field):
    return field.cluster.run("squeue", "--steps", "--noheader", "--format=%j").split()


def test_a_script_is_followed_to_its_exit_code(field, tmp_path):
    (tmp_path / "job.sbatch").write_text("#!/bin/bash\n#SBATCH -o own.out\necho hello\nexit 7\n")
    done = run_ciuic("submit", "--follow", *QUICK, "job.sbatch", env=field.environment, cwd=tmp_path)
    only_run(field)
    assert (done.returncode, done.stdout.splitlines()[0]) == (7, "hello"), done.stderr
    assert (tmp_path / "own.out").read_text().startswith("hello")


@pytest.mark.slow
@pytest.mark.parametrize("start", ["run -- bash", "run -- srun bash", "submit"])
def test_redirected_streams_stay_apart(field, tmp_path, start):
    script = "#!/bin/bash\n#SBATCH -e own.err\necho warning >&2\nprintf 'one\\ntwo'\n"
    (tmp_path / "job.sh").write_text(script)
    command, *words = start.split()
    done = run_ciuic(command, "--follow", *QUICK, *words, "job.sh", env=field.environment, cwd=tmp_path)
    only_run(field)
    assert (done.returncode, done.stdout) == (0, "one\ntwo"), done.stderr
    assert "\nwarning\n" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("run cat < numbers", None),
        ("run srun cat < numbers", None),
        ("seq 3 | run seq 3000000", None),
        ("seq 3 | run srun seq 3000000", None),
        ("seq 3 | run cat", "waits for standard input"),
        ("seq 3 | run srun cat", "waits for standard input"),
    ],
)
def test_input_and_output_are_whole_or_refused(field, tmp_path, line, expected):
    numbers = b"".join(b"%d\n" % number for number in range(1, 3_000_001))
    (tmp_path / "numbers").write_bytes(numbers)
    script = f'run() {{ {shlex.join([str(CIUIC), "run", "--follow", *QUICK])} -- "$@"; }}; {line}'
    done = subprocess.run(
        ["bash", "-c", script],
        env=field.environment,
        cwd=tmp_path,
        capture_output=True,
        timeout=200,
        check=False,
    )
    only_run(field)
    assert (done.returncode, done.stdout == numbers) == ((1, False) if expected else (0, True)), done.stderr
    assert not expected or expected in done.stderr.decode()


def test_in_an_allocation_a_recipe_recovers_and_pauses_without_another_job(field, allocate, tmp_path):
    environment = allocate("--nodes=2")
    path = recipe(field, tmp_path, supervisor={"in_place_limit": 0})
    with Terminal(CIUIC, "submit", "--follow", path, env=environment, cwd=tmp_path) as shell:
        run = only_run(field)
        field.until_step(run, 12)
        hit(run, 1, signal.SIGKILL)
        shell.expect("recovered at step")
        assert jobs(field) == [environment["SLURM_JOB_ID"]]
        shell.ctrl_c()
        assert shell.exit_code() == 130
    assert [item.job_id.partition(".")[0] for item in history(run).attempts] == jobs(field) * 2
    assert (history(run).state, steps(field)) == ("paused", [])
    field.cluster.run("scancel", environment["SLURM_JOB_ID"])
    wait_for(lambda: not jobs(field), what="the end of the allocation")
    field.release()
    done = run_ciuic("resume", "--follow", "t", env=field.environment)
    assert done.returncode == 0, done.stderr
    assert history(run).newest.job_id.isdecimal()


@pytest.mark.slow
def test_a_restart_and_a_cancel_spare_the_allocation_and_its_other_steps(field, allocate, tmp_path):
    environment = allocate("--nodes=2", "--ntasks-per-node=2")
    script = "#!/bin/bash\nsrun -J named bash -c 'echo task $SLURM_PROCID in $CIUIC_GENERATION; "
    script += "for step in 1 2 3; do echo step $step/100 loss 1.0; sleep 0.3; done; "
    script += "[ $CIUIC_GENERATION$SLURM_PROCID = 13 ] && kill -KILL $$; exec sleep 600'\n"
    (tmp_path / "job.sbatch").write_text(script)
    settings = ["--set=checkpoint.resume=self", r"--set=monitor.log_pattern='step (?P<step>\d+)'"]
    command = [CIUIC, "submit", "--follow", *QUICK, *settings, "job.sbatch"]
    with subprocess.Popen(["srun", "--overlap", "-J", "mine", "sleep", "600"], env=environment) as mine:
        try:
            with Terminal(*command, env=environment, cwd=tmp_path) as shell:
                run = only_run(field)
                for task in range(4):
                    shell.expect(f"task {task} in 2")
                field.ciuic("cancel", run.run_id)
                assert shell.exit_code() == 1
            assert (steps(field), mine.poll()) == (["mine"], None)
        finally:
            mine.kill()


@pytest.mark.slow
def test_a_batch_job_runs_a_command_on_its_own_nodes(field, tmp_path):
    program = "import os; print('node', os.environ['SLURMD_NODENAME'], 'of', os.environ['WORLD_SIZE'])"
    command = shlex.join([CIUIC, "run", "--follow", *QUICK, "--", sys.executable, "-c", program])
    options = ["--wait", "--nodes=2", "--output=out", f"--wrap={command}"]
    done = subprocess.run(["sbatch", *options], env=field.environment, cwd=tmp_path, check=False, timeout=200)
    output, run = (tmp_path / "out").read_text(), only_run(field)
    assert done.returncode == 0, output
    assert len(set(re.findall(r"node (\S+) of 2", output))) == 2
    assert "." in history(run).newest.job_id


@pytest.mark.slow
def test_the_run_saves_and_pauses_before_its_allocation_ends(field, allocate, tmp_path):
    environment = allocate("--nodes=2", "--time=1")
    path = recipe(field, tmp_path, checkpoint={"interval_steps": 1000})
    done = run_ciuic("submit", "--follow", path, env=environment, cwd=tmp_path)
    run = only_run(field)
    assert (done.returncode, history(run).state) == (75, "paused"), done.stderr
    assert history(run).saved_step > 0
    assert "ciuic resume" in field.robot.texts()[-1].splitlines()[-1]
    field.cluster.run("scancel", environment["SLURM_JOB_ID"])
    field.release()
    assert run_ciuic("resume", "--follow", "t", env=field.environment).returncode == 0
    assert [event.body.cause for event in events(run) if isinstance(event.body, ev.Judged)] == ["time-limit"]


@pytest.mark.slow
def test_leaving_salloc_cancels_the_run(field, tmp_path):
    path = recipe(field, tmp_path)
    script = (
        shlex.join([CIUIC, "submit", "--follow", str(path)])
        + " & until [ -e leave ]; do sleep 0.1; done; kill $!"
    )
    with subprocess.Popen(["salloc", "--nodes=2", "bash", "-c", script], env=field.environment, cwd=tmp_path):
        try:
            field.until_step(run := only_run(field), 2)
        finally:
            (tmp_path / "leave").touch()
    done = run_ciuic("wait", env=field.environment)
    assert (done.returncode, history(run).state, len(history(run).attempts)) == (1, "cancelled", 1), (
        done.stderr
    )
    assert "has ended" in history(run).reason


def test_only_follow_uses_the_allocation_and_only_if_the_run_fits(field, allocate, tmp_path):
    environment = allocate("--nodes=1")

    def plan(*options):
        return run_ciuic("run", "--dry-run", *options, "--", "true", env=environment, cwd=tmp_path)

    assert "#SBATCH" in plan().stdout
    assert "#SBATCH" in plan("--follow", "--set=job.allocation=").stdout
    assert f"--jobid={environment['SLURM_JOB_ID']}" in plan("--follow").stdout
    refused = plan("--follow", "-N2")
    assert refused.returncode == 78
    assert "needs 2 nodes" in refused.stderr


@pytest.mark.parametrize("inside", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_job_of_a_deleted_directory_is_cancelled_only_from_its_root(field, allocate, tmp_path, inside):
    job = {"allocation": allocate("--nodes=2")["SLURM_JOB_ID"]} if inside else {}
    field.hold(1)
    run = field.submit(field.config(job=job))
    field.until_step(run, 1)
    assert run_ciuic("cancel", run.run_id, "--root", tmp_path, env=field.environment).returncode == 1
    subprocess.run(["rm", "-rf", run.path], check=False)
    assert "the job has ended" in field.ciuic("cancel", "t")
    assert (jobs(field), steps(field)) == (list(job.values()), [])


@pytest.mark.parametrize(
    ("fields", "gpus"),
    [
        ("TRES=cpu=4,gres/gpu=16", 8),
        ("ReqTRES=gres/gpu=2 AllocTRES=cpu=4,gres/gpu=4,gres/gpu:h100=4", 2),
        ("TRES=cpu=4 TresPerNode=gres:gpu:a100:4", 4),
        ("TRES=cpu=4 TresPerNode=gres/gpu:2", 2),
        ("TRES=cpu=4 TresPerNode=gres:gpu", 1),
        ("TRES=cpu=4", 0),
    ],
)
def test_an_allocation_is_read_from_scontrol(fields, gpus):
    line = f"JobId=7 UserId=me({os.getuid()}) JobState=RUNNING RunTime=00:10:00 TimeLimit=1-00:00:00 NodeList=n[1-2]"
    found = parse_allocation(f"{line} {fields} Comment=JobState=PENDING")
    assert (found.nodes, found.gpus_per_node, found.left_s) == (("n1", "n2"), gpus, 85_800)
    assert parse_allocation(line.replace("1-00:00:00", "UNLIMITED")).left_s is None
    assert parse_allocation(line.replace("RUNNING", "COMPLETING")) is None


@pytest.mark.slow
def test_an_id_submits_one_run_and_sigterm_pauses_it_until_the_command_is_repeated(field, tmp_path):
    words = ["submit", "--id=job", f"--root={field.root.path}", recipe(field, tmp_path)]
    place = {"env": field.environment, "cwd": tmp_path}
    assert [run_ciuic(*words, **place).stdout.split()[-1] for _ in range(2)] == ["job", "job"]
    run = only_run(field)
    (job,) = jobs(field)
    elsewhere = run_ciuic(*words, f"--root={tmp_path / 'other'}", **place)
    assert (elsewhere.returncode, f"Slurm job {job}" in elsewhere.stderr) == (78, True)
    with Terminal(CIUIC, *words, "--follow", **place) as shell:
        wait_for(lambda: history(run).state == "running", what="training")
        field.until_step(run, 12)
        shell.process.terminate()
        assert shell.exit_code() == 143
    saved = history(run).saved_step
    assert saved
    assert not jobs(field)
    assert run_ciuic(*words, **place).returncode == 0
    (job,) = jobs(field)
    with Terminal(CIUIC, *words, "--follow", **place) as shell:
        wait_for(lambda: history(run).state == "running", what="training")
        field.cluster.run("scancel", job)
        assert shell.exit_code() == 77
    assert history(run).generation(2, 1).resume_step == saved
    assert run_ciuic(*words, **place).returncode == 77
    assert not jobs(field)


@pytest.mark.slow
def test_an_id_refuses_an_edited_script(field, tmp_path):
    (script := tmp_path / "job.sbatch").write_text("#!/bin/bash\necho one >> done\n")
    words = ["submit", "--follow", "--id=script", f"--root={field.root.path}", *QUICK, script]
    place = {"env": field.environment, "cwd": tmp_path}
    assert [run_ciuic(*words, **place).returncode for _ in range(2)] == [0, 0]
    script.write_text("#!/bin/bash\necho two >> done\n")
    refused = run_ciuic(*words, **place)
    assert (refused.returncode, "+echo two" in refused.stderr) == (78, True)
    assert (tmp_path / "done").read_text() == "one\n"


@pytest.mark.slow
def test_an_id_continues_in_the_next_allocation(field, allocate, tmp_path):
    words = ["submit", "--follow", "--id=job", recipe(field, tmp_path)]
    first = allocate("--nodes=2", "--time=1")
    assert run_ciuic(*words, env=first, cwd=tmp_path).returncode == 143
    field.cluster.run("scancel", first["SLURM_JOB_ID"])
    field.release()
    second = allocate("--nodes=2")
    done = run_ciuic(*words, env=second, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert history(only_run(field)).newest.job_id.startswith(second["SLURM_JOB_ID"] + ".")
