"""`ciuic submit job.sbatch` on a real Slurm."""

import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic.config import hub
from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch.job_output import last_lines
from ciuic.states import Cause, VerdictKind
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, mailbox, of_kind
from tests.cluster.conftest import Field, beats, bodies, history, job_id, members
from tests.ports import free_ports
from tests.waiting import wait_for

TASK = Path(__file__).parents[1] / "programs" / "slurm_task.py"
PYTHON = shlex.quote(os.path.realpath(sys.executable))  # outside the environment that has ciuic
TRAIN = f"{PYTHON} train.py"
TOKEN = "hf_" + "a1B2" * 9
SETTINGS = (
    "checkpoint.resume=self",
    "monitor.beat_s=0.3",
    "monitor.node_silent_s=6",
    "supervisor.tick_s=0.2",
    "supervisor.queue_s=1",
    "supervisor.backoff_s=0.2",
)
slow = pytest.mark.slow


class Project:
    """An sbatch script in the harness's project, and the starts that tests/programs/slurm_task.py records there."""

    def __init__(self, field: Field) -> None:
        self.field, self.path, self.add = field, field.harness.project, field.harness.add
        self.add(TASK)

    def submit(self, script: str, *arguments: str, sets: tuple[str, ...] = (), **variables: str) -> RunDir:
        (self.path / "job.sbatch").write_text(script if script.startswith("#!") else f"#!/bin/bash\n{script}")
        return self.start("submit", "job.sbatch", *arguments, sets=sets, **variables)

    def start(self, command: str, *words: str, sets: tuple[str, ...] = (), **variables: str) -> RunDir:
        alerts = f"alerts.wecom.base_url={self.field.robot.url}"
        overrides = [f"--set={item}" for item in (*SETTINGS, alerts, *sets)]
        done = self.field.harness.ciuic(command, *overrides, *words, **variables)
        self.run = self.field.root.run(done.stdout.split()[-1])
        self.field.runs.append(self.run)
        self.field.supervise()
        return self.run

    def starts(self, count: int) -> list[dict[str, Any]]:
        """Wait until tasks have started so many times in all."""
        path = self.path / "starts.jsonl"
        self.until(lambda: path.exists() and path.read_text().count("\n") >= count, f"{count} starts")
        return [json.loads(line) for line in path.read_text().splitlines()]

    def training(self, count: int) -> list[dict[str, Any]]:
        found = self.starts(count)
        self.until(
            lambda: any(worker.step > 2 for beat in beats(self.run) for worker in beat.workers), "steps"
        )
        return found

    def until(self, condition: Any, what: str, seconds: float = 120) -> None:
        wait_for(condition, seconds, lambda: f"{what}\n{self.field.story(self.run)}")

    def finish(self) -> None:
        (self.path / "finish").touch()
        assert self.field.until_end(self.run) == "completed", self.field.story(self.run)
        self.gone()

    def gone(self) -> None:
        self.until(lambda: not self.field.cluster.run("squeue", "-h", "-t", "PD,R"), "an empty queue")
        self.until(lambda: not any(map(alive, self.starts(1))), "no task")


def alive(start: dict[str, Any]) -> bool:
    try:
        return "zombie" not in Path(f"/proc/{start['pid']}/status").read_text()
    except OSError:
        return False


@pytest.fixture
def project(field: Field) -> Project:
    return Project(field)


@pytest.mark.parametrize(
    "python", [PYTHON, pytest.param(f"{PYTHON} -I", marks=slow)], ids=["hook", "no hook"]
)
def test_a_killed_rank_restarts_the_script_in_its_allocation(project: Project, python: str) -> None:
    script = f"""
#SBATCH -N 2 --ntasks-per-node=1 -J "my job"   # two nodes
#SBATCH --output=%x-%j.out --error=%x.err
export HF_TOKEN={TOKEN}
export PYTHONPATH=/own/code
grep -q nothing /dev/null
srun false || true
srun {python} train.py "$@"
echo done
"""
    hooked = python == PYTHON
    arguments = ["--lr", "3 e-4", *["--reports"] * hooked]
    run = project.submit(script, *arguments, CALLER="kept")
    first = project.training(2)
    if hooked:
        project.field.until_step(run, 20)
        assert members(run) == ("n1", "n2")
    (project.path / "job.sbatch").unlink()
    os.kill(next(start["pid"] for start in first if start["rank"] == 1), signal.SIGKILL)
    second = project.starts(4)[2:]
    assert not any(map(alive, first))
    project.finish()

    (verdict,) = (item for item in bodies(run, ev.Judged) if item.verdict != VerdictKind.COMPLETED)
    assert (verdict.verdict, verdict.nodes) == (VerdictKind.CRASHED, ("n2",))
    assert verdict.suspects == ((1,) if hooked else ())
    assert len(history(run).attempts) == 1
    for start in second:
        assert (start["arguments"], start["step"] > 2) == (arguments, True)
        assert (start["env"]["HF_TOKEN"], start["env"]["CALLER"]) == (TOKEN, "kept")
        assert start["env"]["PYTHONPATH"].endswith(":/own/code")
    output = (project.path / f"my job-{job_id(run)}.out").read_text()
    assert output.startswith(" iteration        1/")
    assert output.endswith("done\n")
    assert "task 1: Killed" in (project.path / "my job.err").read_text()
    assert "lm loss" in project.field.ciuic("logs", run.run_id)
    assert not [
        path for path in run.path.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()
    ]


@slow
@pytest.mark.parametrize("srun", ["srun", "/usr/bin/srun"])
def test_a_crash_counts_although_the_script_exits_with_0(project: Project, srun: str) -> None:
    run = project.submit(f"#SBATCH -N2\n{srun} {PYTHON} -I -c 'import missing' 2>&1 | cat\necho done\n")
    assert project.field.until_end(run) == "failed"
    assert "missing" in project.field.explain(run)


@slow
@pytest.mark.parametrize("lost", ["n1", "n2"])
def test_a_lost_node_gives_a_new_job_without_it(project: Project, lost: str) -> None:
    script = f"#SBATCH -w n[1-2] -o train.out --export=ALL,HF_TOKEN={TOKEN}\necho begin\nsrun {TRAIN}\n"
    run = project.submit(script, CALLER="kept")
    project.training(2)
    project.field.cluster.kill_node(lost)
    later = project.starts(4)[2:]
    project.field.cluster.start_node(lost)
    project.finish()
    assert lost not in {start["env"]["SLURMD_NODENAME"] for start in later}
    for start in later:
        assert start["env"]["SLURM_SUBMIT_DIR"] == str(project.path)
        assert (start["env"]["HF_TOKEN"], start["env"]["CALLER"]) == (TOKEN, "kept")
    assert bodies(run, ev.Judged)[0].nodes == (lost,)
    assert (project.path / "train.out").read_text().count("begin\n") == 2


@slow
@pytest.mark.parametrize("request_signal", ["USR2@40", "B:USR2@40"])
def test_the_time_limit_passes_the_scripts_own_signal_on(project: Project, request_signal: str) -> None:
    script = f"""#SBATCH -N2 -t 2 --signal={request_signal}
trap 'kill -USR2 $step; wait $step' USR2
srun {TRAIN} &
step=$!
wait $step
"""
    run = project.submit(script)
    project.starts(4)
    project.finish()
    verdict = bodies(run, ev.Judged)[0]
    assert (verdict.verdict, verdict.cause) == (VerdictKind.SAVED, Cause.TIME_LIMIT)
    assert len(list(project.path.glob("signalled-*"))) == 2


@slow
def test_the_signal_before_the_time_limit_makes_every_rank_save(project: Project) -> None:
    script = f"#SBATCH -N2 --ntasks-per-node=2 --export=NONE\nsrun {TRAIN} --reports\necho done\n"
    run = project.submit(script)
    project.until(lambda: len(members(run)) == 4, "four ranks")
    project.training(4)
    project.field.cluster.run("scancel", "--batch", "--signal=USR1", job_id(run))
    project.starts(8)
    project.finish()
    verdict = bodies(run, ev.Judged)[0]
    assert (verdict.verdict, verdict.cause) == (VerdictKind.SAVED, Cause.TIME_LIMIT)
    assert len(list(project.path.glob("saved-*"))) == 4


@slow
def test_what_slurm_says_at_the_end_is_found_in_the_scripts_error_file(project: Project) -> None:
    run = project.submit(f"#SBATCH -N2 -e errors\nsrun {TRAIN}\n")
    project.training(2)
    project.field.cluster.run("scancel", job_id(run))
    assert project.field.until_end(run) == "cancelled"
    project.gone()
    assert any("CANCELLED AT" in line for line in last_lines(run.attempt(1)))


@slow
def test_a_range_of_nodes_restarts_on_all_that_it_got(project: Project) -> None:
    run = project.submit(f"#SBATCH -N 1-3\nsrun {TRAIN} --reports\n")
    os.kill(project.training(3)[-1]["pid"], signal.SIGKILL)
    project.starts(6)
    project.until(lambda: len(members(run)) == 3, "three ranks")
    project.finish()
    assert len(history(run).attempts) == 1


@slow
def test_a_restart_ends_every_step_of_a_script_with_torchrun(project: Project) -> None:
    # The site's Python has the packages of the virtual environment, but not its commands.
    torchrun = "torchrun" if Path(sys.prefix, "bin/torchrun").exists() else "python -m torch.distributed.run"
    script = f"""#SBATCH --nodes=2 --ntasks-per-node=1 --gres=gpu:2 --cpus-per-task=4 --exclusive
source {shlex.quote(sys.prefix)}/bin/activate
head=$(srun -N1 -n1 echo 127.0.0.1)
srun --overlap --job-name=monitor sleep 1000 &
launch="{torchrun} --nnodes 2 --nproc_per_node 2 --master_addr $head --master_port {free_ports(1)[0]}"
srun --overlap --wait=60 --kill-on-bad-exit=1 bash -c "$launch --node_rank \\$SLURM_PROCID train.py --reports" |& tee log
echo done
"""
    run = project.submit(script)
    first = project.training(4)
    project.field.until_step(run, 20)
    os.kill(next(start["pid"] for start in first if start["rank"] == 3), signal.SIGKILL)
    project.starts(8)
    assert not any(map(alive, first))
    steps = project.field.cluster.run("squeue", "-h", "-s", "-o", "%j").split()
    assert sorted(steps) == ["bash", "batch", "ciuic-agents", "monitor"]
    project.finish()
    assert (bodies(run, ev.Judged)[0].suspects, len(history(run).attempts)) == ((3,), 1)


@slow
def test_a_scripts_own_fallback_is_left_to_it(project: Project) -> None:
    run = project.submit(f"#SBATCH -N2\nsrun -K {TRAIN} --reports || srun {TRAIN} --reports small\n")
    first = project.training(2)
    os.kill(next(start["pid"] for start in first if start["rank"] == 1), signal.SIGKILL)
    assert [start["arguments"][-1] for start in project.starts(4)[2:]] == ["small"] * 2
    project.finish()
    assert [item.verdict for item in bodies(run, ev.Judged)] in ([], [VerdictKind.COMPLETED])


@slow
def test_a_failed_python_probe_is_no_crash(project: Project) -> None:
    run = project.submit(f"#SBATCH -N2\nsrun {PYTHON} -c 'import missing' || true\nsrun {TRAIN} --reports\n")
    project.training(2)
    project.finish()
    assert [item.verdict for item in bodies(run, ev.Judged)] in ([], [VerdictKind.COMPLETED])


@slow
def test_pause_resume_and_cancel_leave_no_task(project: Project) -> None:
    script = f"#SBATCH -N2\nsrun --overlap sleep 1000 &\nsrun --overlap {TRAIN}\ntouch went-on\n"
    run, field = project.submit(script), project.field
    project.training(2)
    field.ciuic("pause", run.run_id)
    assert field.until_end(run) == "paused"
    project.gone()
    field.ciuic("resume", run.run_id)
    project.training(4)
    field.ciuic("cancel", run.run_id)
    assert field.until_end(run) == "cancelled"
    project.gone()
    assert not (project.path / "went-on").exists()


@slow
def test_a_command_with_srun_runs_once(project: Project) -> None:
    run = project.start("run", "--nodes=2", "--", "srun", *shlex.split(TRAIN))
    os.kill(project.training(2)[0]["pid"], signal.SIGKILL)
    project.starts(4)
    project.finish()
    assert sorted(start["rank"] for start in project.starts(4)) == [0, 0, 1, 1]
    assert len(history(run).attempts) == 1


SHAPES = {
    "a task per GPU": (f"#SBATCH -N2 --ntasks-per-node=2 --gpus-per-task=1 -c2 --mem=1000\nsrun {TRAIN}", 4),
    "exclusive nodes": (
        f"#SBATCH -N2 --exclusive --gres=gpu:2 --mem=0\nset -euxo pipefail\nsrun -l {TRAIN}",
        2,
    ),
    "GPUs of the job": (f"#SBATCH -N2 -n2 --gpus=4 --mem-per-gpu=100\nsrun {TRAIN} 2>&1 | tee log", 2),
    "only tasks": (f"#SBATCH -n 6 --mem-per-cpu=100\nsrun {TRAIN}", 6),
    "a range of nodes": (f"#SBATCH -N 1-3\nsrun {TRAIN}", 3),
    "no srun": (f"#SBATCH --gpus-per-node=2 -o /dev/null\n{TRAIN}", 1),
    "no exports": (f"#!/bin/bash -l\n#SBATCH -N2 --export=NONE\nsrun {TRAIN}", 2),
    "another Python": (
        f"#SBATCH -N2 --export=ALL,PYTHONHOME=/none\ntest $PYTHONHOME = /none || exit 1\nsrun {PYTHON} -E train.py",
        2,
    ),
    "a step per node": (
        (
            "#SBATCH -N2 --gpus-per-node=2 -c4\nfor node in $(scontrol show hostnames); do\n"
            f"  srun --exclusive -N1 -n1 -w $node --gpus-per-node=2 {TRAIN} &\ndone\nwait"
        ),
        2,
    ),
    "a server beside": (
        f"#SBATCH -N2\nsrun -N1 -n1 -r1 sleep 1000 &\nserver=$!\nsrun -N1 -n1 -r0 {TRAIN}\nkill $server\nwait",
        1,
    ),
    "its own folder": (
        (
            "#SBATCH -N2 -D / -o /dev/null\n"
            "script=$(scontrol show job $SLURM_JOB_ID | awk -F= '/Command=/{print $2}')\n"
            f'cd "$(dirname "$script")"\nsrun {TRAIN}'
        ),
        2,
    ),
    "a Python script": (
        f"#!/usr/bin/env python3\n#SBATCH -N2\nimport os\nraise SystemExit(os.system({f'srun {TRAIN}'!r}))",
        2,
    ),
    "a module function": (f"#SBATCH -N2\nmodule load cuda || exit 1\nsrun bash -c {shlex.quote(TRAIN)}", 2),
}


@slow
@pytest.mark.parametrize("shape", SHAPES)
def test_scripts_of_many_shapes_run_unchanged(project: Project, shape: str) -> None:
    script, tasks = SHAPES[shape]
    run = project.submit(script + "\n", **{"BASH_FUNC_module%%": "() { true; }"})
    starts = project.training(tasks)
    project.finish()
    assert len(project.starts(tasks)) == tasks
    assert all("CIUIC_RANKS" in start["env"] for start in starts)
    assert {start["env"]["SLURMD_NODENAME"] for start in starts} <= {beat.node for beat in beats(run)}
    assert [item.verdict for item in bodies(run, ev.Judged)] in ([], [VerdictKind.COMPLETED])


@slow
def test_an_edit_of_the_program_stops_the_run_and_one_of_the_stored_script_does_not(project: Project) -> None:
    run = project.submit(f"#SBATCH -N 1\nsrun {TRAIN}\n")
    (first,) = project.training(1)
    for name in ("job.sbatch", "train.py"):
        with (project.path / name).open("a") as file:
            file.write("# edited\n")
    os.kill(first["pid"], signal.SIGKILL)
    project.until(lambda: bodies(run, ev.StateChanged)[-1].state == "failed", "the stop")
    assert bodies(run, ev.StateChanged)[-1].reason.args["files"] == "train.py"
    assert len(project.starts(1)) == 1


@slow
@pytest.mark.timeout(600)
def test_a_trainer_on_two_nodes_resumes_from_memory(project):
    project.add("unchanged_trainer.py")
    torchrun = f"{shlex.quote(sys.executable)} -m torch.distributed.run --nnodes 2 --node_rank $SLURM_NODEID"
    step = f"{torchrun} --master_addr 127.0.0.1 --master_port {free_ports(1)[0]} train.py"
    sets = ("checkpoint.resume=auto", "checkpoint.memory_interval_steps=1", "monitor.node_silent_s=30")
    run = project.submit(f"#SBATCH --nodes=2 --ntasks-per-node=1\nsrun bash -c '{step}'\n", sets=sets)

    def second_rank():
        return [
            worker for beat in beats(run) for worker in beat.workers if worker.rank == 1 and worker.step > 110
        ]

    project.until(second_rank, "step 110")
    os.kill(second_rank()[0].pid, signal.SIGKILL)
    project.until(lambda: bodies(run, ev.Recovered), "the recovery")
    (recovery,) = bodies(run, ev.Recovered)
    restarted = history(run).generation(1, 2)
    assert (restarted.tier, restarted.warm) == ("memory", True)
    assert recovery.repeated_steps <= 1


@slow
@pytest.mark.timeout(600)
def test_the_steps_after_a_warm_restart_belong_to_the_new_generation(project):
    count = 'Path("count-" + os.environ.get("SLURM_RESTART_COUNT", "")).touch()'
    loop = TASK.with_name("warm_loop.py").read_text()
    (project.path / "train.py").write_text(loop.replace("# EACH STEP", count))
    script = f"""
#SBATCH --nodes=2 --ntasks-per-node=1
echo started >> scripts
export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_ports(1)[0]} WORLD_SIZE=2
srun bash -c 'RANK=$SLURM_PROCID {shlex.quote(sys.executable)} train.py'
srun {PYTHON} -c 'import os, sys; os.environ["CIUIC_GENERATION"] == "2" and os.abort()'
echo done
"""
    run = project.submit(script, sets=("checkpoint.resume=auto", "monitor.node_silent_s=30"))
    project.until(lambda: len(trained(run, 20)) == 2, "step 20")
    project.until(lambda: all_know_the_training(run), "the training's record on every node")
    os.kill(trained(run, 20)[1], signal.SIGKILL)
    project.until(lambda: bodies(run, ev.Recovered), "the recovery")
    assert history(run).generation(1, 2).warm, history(run).generation(1, 2).cold
    assert (project.path / "scripts").read_text() == "started\n"
    project.until((project.path / "count-1").exists, "the restart count")
    (project.path / "finish").touch()
    project.until(lambda: history(run).generation(1, 2).failure, "the failure of the next step")
    assert history(run).generation(1, 2).failure.limits["exit_code"] in {
        -signal.SIGABRT,
        128 + signal.SIGABRT,
    }


def all_know_the_training(run):
    """Until then a node cannot tell that the hook resumes the program, and its restart is cold."""
    shared = str(page_directory(run, 1, 1).parent)
    nodes = history(run).generation(1, 1).members
    return all(of_kind(EntryReader(mailbox(shared, node)).read(), Kind.STARTED) for node in nodes)


def trained(run, step):
    """The pids of the ranks that are past this step."""
    return {item.rank: item.pid for beat in beats(run) for item in beat.workers if item.step > step}


@slow
@pytest.mark.timeout(1500)
def test_trl_fine_tunes_a_published_model_through_a_kill_to_the_same_adapter(project):
    python = os.environ.get("CIUIC_PROGRAMS_PYTHON") or pytest.skip("CIUIC_PROGRAMS_PYTHON is not set")
    assert subprocess.run([python, "-I", "-c", "import ciuic"], capture_output=True, check=False).returncode
    (project.path / "data").mkdir()
    (project.path / "data/train.jsonl").write_text(
        (TASK.parents[2] / "configs/example-chat.jsonl").read_text() * 8
    )
    model = hub.resolve("HuggingFaceTB/SmolLM2-135M-Instruct", weights=True)  # the job has no HTTPS
    script = f"""#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1
srun {python} -m torch.distributed.run --nnodes 2 --nproc_per_node 1 --rdzv_backend c10d \\
  --rdzv_endpoint 127.0.0.1:{free_ports(1)[0]} -m trl.scripts.sft --dataset_name data --output_dir "$1" \\
  --model_name_or_path {shlex.quote(str(model))} --use_peft --lora_dropout 0.1 --learning_rate 1e-3 \\
  --max_steps 20 --save_steps 5 --per_device_train_batch_size 1 --logging_steps 1 --dtype float32 \\
  --use_cpu true --bf16 false --ddp_backend gloo --report_to none --gradient_checkpointing false
"""
    sets = ("checkpoint.resume=auto", "checkpoint.memory_interval_steps=1", "monitor.node_silent_s=60")
    run = project.submit(script, "supervised", sets=sets, OMP_NUM_THREADS="1")
    wait_for(lambda: 1 in trained(run, 6), 600, lambda: project.field.story(run))
    os.kill(trained(run, 6)[1], signal.SIGKILL)
    wait_for(lambda: history(run).state.final, 600, lambda: project.field.story(run))
    restarted = history(run).generation(1, 2)
    assert (history(run).state, restarted.warm, restarted.tier) == ("completed", True, "memory"), restarted
    assert restarted.recovered.repeated_steps <= 1
    project.until(lambda: any("SIGKILL" in text for text in project.field.robot.texts()), "the alert")

    command = ["sbatch", "--wait", "job.sbatch", "undisturbed"]
    subprocess.run(
        command, cwd=project.path, env=project.field.environment | {"OMP_NUM_THREADS": "1"}, check=True
    )
    first, second = (
        project.path / name / "adapter_model.safetensors" for name in ("supervised", "undisturbed")
    )
    assert first.read_bytes() == second.read_bytes()
