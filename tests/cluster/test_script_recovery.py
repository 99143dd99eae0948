"""sbatch scripts on a real Slurm: spare nodes, what requeue would have given them, and containers in the header."""

import json
import os
import shlex
import shutil
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.messages import code_of
from tests.cluster.conftest import bodies, events, history, job_id, members
from tests.cluster.test_scripts import PYTHON, TASK, TRAIN, Project, alive, project, slow, trained
from tests.ports import free_ports

__all__ = ["project"]
SPARE = ("job.spare_nodes=1",)


def next_job(project: Project) -> None:
    project.field.cluster.run("scancel", "--batch", "--signal=USR1", job_id(project.run))


@pytest.mark.timeout(600)
def test_a_spare_replaces_a_lost_node_from_a_peers_snapshot(project: Project) -> None:
    project.add("warm_loop.py")
    script = f"""
#SBATCH --nodes=2 --ntasks-per-node=1 --gres=gpu:2 --cpus-per-task=2
echo $SLURM_NNODES $SLURM_NTASKS $(scontrol show hostnames) >> seen
export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_ports(1)[0]} WORLD_SIZE=$SLURM_NTASKS
srun bash -c 'RANK=$SLURM_PROCID {shlex.quote(sys.executable)} train.py'
"""
    sets = (*SPARE, "checkpoint.resume=auto", "checkpoint.memory_interval_steps=1")
    run = project.submit(script, sets=sets)
    project.until(lambda: len(trained(run, 20)) == 2, "step 20")
    project.field.until_agents(run, 3)
    first, lost = members(run)
    (spare,) = {"n1", "n2", "n3"} - {first, lost}
    project.field.cluster.kill_node(lost)
    project.until(lambda: bodies(run, ev.Recovered), "the recovery")
    at = {type(event.body): event.time for event in reversed(events(run))}
    print(f"from detection to the next step: {at[ev.Recovered] - at[ev.Judged]:.1f} s")
    restarted = history(run).generation(1, 2)
    assert (restarted.members, restarted.tier) in [((first, spare), tier) for tier in ("memory", "peer")]
    (project.path / "finish").touch()
    assert project.field.until_end(run) == "completed"
    assert len(history(run).attempts) == 1
    assert (project.path / "seen").read_text() == f"2 2 {first} {lost}\n2 2 {first} {spare}\n"


@slow
@pytest.mark.parametrize(
    ("options", "steps", "tasks"),
    [
        ("-N2 --ntasks-per-node=2 --gpus-per-task=1 -c2", f"srun {TRAIN}", 4),
        ("-N2 -n4 --gpus=4", f"srun -l {TRAIN}", 4),
        ("-N2 --exclusive", f"srun -N1 -n1 -r0 {TRAIN} &\nsrun -N1 -n1 --relative 1 {TRAIN}", 2),
    ],
)
def test_steps_of_many_shapes_stay_off_the_spare(
    project: Project, options: str, steps: str, tasks: int
) -> None:
    run = project.submit(f"#SBATCH {options}\n{steps}\n", sets=SPARE)
    before = project.training(tasks)
    project.field.until_agents(run, 3)
    (lost,) = {start["env"]["SLURMD_NODENAME"] for start in before} - {"n1"}
    project.field.cluster.kill_node(lost)
    after = project.starts(2 * tasks)[tasks:]
    assert len(history(run).attempts) == 1
    for starts in (before, after):
        (nodes,) = {start["env"]["SLURM_JOB_NODELIST"] for start in starts}
        used = sorted(start["env"]["SLURMD_NODENAME"] for start in starts)
        assert used == sorted(nodes.split(",") * (tasks // 2))
        assert len(
            {(item["env"]["SLURMD_NODENAME"], item["env"].get("CUDA_VISIBLE_DEVICES")) for item in starts}
        ) == (4 if "per-task" in options else 2)
    project.finish()


@slow
def test_a_step_that_was_killed_before_its_node_left_the_job_blocks_nothing(project: Project) -> None:
    """A rank fails of its peer's loss before that is known. Slurm then keeps the step, with its GPUs."""
    run = project.submit(f"#SBATCH -N2 --gres=gpu:2\nsrun {TRAIN} --reports\n", sets=SPARE)
    before = {start["env"]["SLURMD_NODENAME"]: start["pid"] for start in project.training(2)}
    project.field.until_agents(run, 3)
    survivor = before.pop("n1")
    project.field.cluster.kill_node(*before)
    os.kill(survivor, signal.SIGKILL)
    after = project.starts(4)[2:]
    assert [start["env"]["CUDA_VISIBLE_DEVICES"] for start in after] == ["0,1", "0,1"]
    project.finish()
    assert len(history(run).attempts) == 1


@slow
def test_no_spare_replaces_the_batch_host(project: Project) -> None:
    run = project.submit(f"#SBATCH -N2\nsrun {TRAIN}\n", sets=SPARE)
    project.training(2)
    project.field.until_agents(run, 3)
    project.field.cluster.kill_node("n1")
    later = project.starts(4)[2:]
    assert {start["env"]["SLURM_JOB_ID"] for start in later} == {job_id(run, 2)}
    assert any("no spare can replace" in str(event.body) for event in events(run))
    project.field.cluster.start_node("n1")
    project.finish()


def test_a_script_for_requeue_counts_its_restarts_and_finds_its_checkpoints(project: Project) -> None:
    text = TASK.read_text().replace('Path("checkpoint")', 'Path("saved", os.environ["SLURM_JOB_ID"], "last")')
    (project.path / "train.py").write_text(
        text.replace("page = stop", "os.makedirs(checkpoint.parent, exist_ok=True)\npage = stop")
    )
    script = f"#SBATCH -N2 --requeue\necho ${{SLURM_RESTART_COUNT-none}} >> counts\nsrun {TRAIN} --reports\n"
    run = project.submit(script)
    os.kill(project.training(2)[1]["pid"], signal.SIGKILL)
    project.starts(4)
    project.until(lambda: bodies(run, ev.Recovered), "the recovery")
    next_job(project)
    last = project.starts(6)[4:]
    project.finish()
    assert (project.path / "counts").read_text().split() == ["none", "1", "2"]
    for start in last:
        assert (start["env"]["SLURM_RESTART_COUNT"], start["env"]["SLURM_JOB_ID"]) == ("2", job_id(run, 2))
        assert start["step"] > 2


@slow
def test_a_command_with_one_process_per_rank_counts_its_restarts(project: Project) -> None:
    project.start("run", "--nodes=2", "--ranks-per-node=1", "--", *shlex.split(TRAIN), "--reports")
    os.kill(project.training(2)[1]["pid"], signal.SIGKILL)
    assert [start["env"].get("SLURM_RESTART_COUNT") for start in project.starts(4)] == [None, None, "1", "1"]
    project.finish()


@slow
def test_checkpoints_that_cannot_be_found_stop_the_run_before_it_starts_over(project: Project) -> None:
    script = f'#SBATCH -N1\nsrun {TRAIN} --reports --save "$(dirname /elsewhere/x)/$SLURM_JOB_ID"\n'
    run = project.submit(script)
    project.training(1)
    next_job(project)
    assert project.field.until_end(run) == "failed"
    assert code_of(history(run).reason) == "sbatch.job_id_changed"
    assert "checkpoint.protect=false" in project.field.ciuic("status", run.run_id)
    assert len(project.starts(1)) == 1
    project.gone()
    project.field.ciuic("resume", run.run_id, "--set", "checkpoint.protect=false")
    project.starts(2)
    project.finish()


@slow
def test_a_script_of_one_task_runs_in_the_container_of_its_header(project: Project) -> None:
    """The test Slurm has no pyxis: a stand-in takes its options off srun's command line."""
    tools = project.path / "bin"
    tools.mkdir()
    (tools / "srun").write_text(
        f"#!{PYTHON}\nimport json, os, sys\n"
        "taken = [word for word in sys.argv if word.startswith('--container-')]\n"
        "os.environ['TAKEN'] = json.dumps(taken)\n"
        f"os.execv({shutil.which('srun')!r}, [word for word in sys.argv if word not in taken])\n"
    )
    (tools / "srun").chmod(0o755)
    header = "#SBATCH --container-image nvcr.io\\#a/b --container-writable --gres=gpu:2"
    script = f'{header}\nrm "$0"\n{TRAIN}\n'  # as systemd-logind removes the copy in shared memory
    run = project.submit(script, PATH=f"{tools}:{os.environ['PATH']}")
    os.kill(project.training(1)[0]["pid"], signal.SIGKILL)
    for start in project.starts(2):
        assert json.loads(start["env"]["TAKEN"]) == ["--container-image=nvcr.io#a/b", "--container-writable"]
        assert start["env"]["CUDA_VISIBLE_DEVICES"] == "0,1"
    project.finish()
    assert history(run).at == (1, 2), "the first restart has succeeded"


@slow
@pytest.mark.timeout(600)
def test_a_timed_exit_is_continued_in_the_next_job(project: Project) -> None:
    script = f"\n#SBATCH --nodes=2\nsrun bash -c 'RANK=$SLURM_PROCID {PYTHON} {TASK.parents[1] / 'programs/ending_log.py'} timed'\n"
    run = project.submit(script, sets=("checkpoint.resume=self", "checkpoint.foreign_glob=step-*.json"))
    assert project.field.until_end(run) == "completed"
    assert (project.path / "starts").read_text().split() == ["0", "10", "20"]


@slow
@pytest.mark.timeout(600)
def test_work_through_ssh_that_was_never_seen_is_pointed_out(project: Project) -> None:
    (project.path / "ssh").write_text('#!/bin/bash\nshift; exec env -i /bin/bash -c "$*"\n')
    (project.path / "ssh").chmod(0o755)
    run = project.submit("\nfor host in $(scontrol show hostnames); do ./ssh $host false & done\nwait\n")
    assert project.field.until_end(run) == "completed"
    assert "through ssh" in history(run).reason


def test_the_agent_of_a_cancelled_job_does_not_wait_for_a_step_that_stays_listed(project: Project) -> None:
    """Slurm lists the step of a dead node for minutes. The next job is submitted once the other agents have left."""
    tools = project.path / "bin"
    tools.mkdir()
    (tools / "squeue").write_text(
        f'#!/bin/sh\ncase "$*" in *--steps*) echo "$SLURM_JOB_ID.9|$SLURMD_NODENAME";; esac\n'
        f'exec {shutil.which("squeue")} "$@"\n'
    )
    (tools / "squeue").chmod(0o755)
    run = project.submit(f"\n{TRAIN}\n", PATH=f"{tools}:{os.environ['PATH']}")
    project.training(1)
    project.field.ciuic("cancel", run.run_id)
    assert [read_beat(path).done_code is not None for path in run.attempt(1).beats.iterdir()] == [True]


@slow
def test_the_agents_srun_ends_with_the_batch_agent(project: Project) -> None:
    """srun may wait forever for a lost node's task, and `proctrack/linuxproc` does not track a detached process."""
    tools = project.path / "bin"
    tools.mkdir()
    (tools / "srun").write_text(
        f'#!/bin/sh\necho $$ > "$0.pid"\n{shutil.which("srun")} "$@"\n'
        'until [ -e "$0.end" ]; do sleep 0.2; done\n'
    )
    (tools / "srun").chmod(0o755)
    run = project.submit(f"#SBATCH -N2\n{TRAIN}\n", PATH=f"{tools}:{os.environ['PATH']}")
    project.training(1)
    srun = {"pid": int((tools / "srun.pid").read_text())}
    try:
        assert alive(srun)
        project.field.ciuic("cancel", run.run_id)
        project.gone()
        project.until(lambda: not alive(srun), "the end of srun", 45)
    finally:
        (tools / "srun.end").touch()
