"""The manual's training examples, with their commands and code taken from the pages."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.metrics import merged
from ciuic.supervisor.adapters.runs import find_newest
from tests.cluster.conftest import cluster  # noqa: F401
from tests.commands import Command, run_ciuic
from tests.docs.examples import WALKTHROUGHS
from tests.docs.pages import block
from tests.ports import free_port
from tests.supervisor.runs import history
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("checkout")]
CUSTOM = "docs/en/report-progress.md"
TRAINER = """
import os, signal
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(LlamaConfig(vocab_size=8, **sizes))
args = TrainingArguments("out", max_steps=12, save_steps=5, use_cpu=True, ddp_backend="gloo", report_to=[])
dataset = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 64

def before_step(*_):
    with open(f"steps-{args.process_index}", "a") as file:
        print(trainer.state.global_step, file=file)
    if trainer.state.global_step == 11 and args.process_index == 1 and os.environ["CIUIC_GENERATION"] == "1":
        os.mkdir("out/checkpoint-11")  # an interrupted save
        os.kill(os.getpid(), signal.SIGKILL)

model.register_forward_pre_hook(before_step)
trainer = Trainer(model=model, args=args, train_dataset=dataset)
trainer.train()
"""


def execute(commands, run=""):
    """Run the commands; return the id of their run."""
    for line in commands.splitlines():
        done = run_ciuic(*shlex.split(line.replace("RUN", run))[1:], timeout=1500)
        assert done.returncode == 0, (line, done.stdout, done.stderr)
        if line.startswith(("ciuic submit", "ciuic run")):
            run = find_newest(Root(path=Path("runs")), "").run_id
    return run


def follow(name):
    """Follow a walkthrough; return the directory of its run, which must be complete."""
    run = execute(WALKTHROUGHS[name])
    assert json.loads(run_ciuic("status", run, "--json").stdout)["state"] == "completed"
    return Path("runs", run)


@pytest.mark.timeout(900)
def test_the_starter_recipe_trains():
    shutil.rmtree("data")
    assert list(follow("init").glob("checkpoints/step-000000100-*"))


@pytest.mark.timeout(900)
def test_a_run_is_watched_profiled_and_resharded():
    submission = WALKTHROUGHS["pre-training"].replace(" --follow", "")
    run = RunDir(path=Path("runs", execute(submission)))
    port, log = free_port(), Path("supervisor.log").absolute()
    arguments = WALKTHROUGHS["dashboard"].replace("8420", str(port)).split()[1:]
    supervisor = Command(*arguments, env=os.environ, stdout=log, stderr=log)
    try:
        wait_for(lambda: history(run).state == "running", 300, "the training")
        with closing(HTTPConnection("127.0.0.1", port)) as dashboard:
            token = next(Path("runs").glob(".supervisor/*/page-token")).read_text().strip()
            dashboard.request("GET", f"/?token={token}")
            assert dashboard.getresponse().status == 303
        execute(WALKTHROUGHS["profile"], run.run_id)
        assert list(run.attempt(1).profiles.iterdir())
        execute(WALKTHROUGHS["live commands"], run.run_id)
        execute(WALKTHROUGHS["reshard"], run.run_id)
        paused_at = max(merged(run))
        wait_for(lambda: max(merged(run)) > paused_at, 300)
        assert json.loads(run.attempt(2).resume(1).read_text())["step"] == paused_at
    finally:
        run_ciuic("cancel", run.run_id)
        supervisor.terminate()
        supervisor.wait()


def test_a_published_model_is_checked():
    done = run_ciuic(*WALKTHROUGHS["published model"].split()[1:])
    assert done.returncode == 0, done.stderr
    assert "llama, 134,515,008 parameters" in done.stdout


def test_a_custom_script_saves_on_a_signal_and_resumes():
    signal_one_rank = """    step += 1
    if step == 250 and dist.get_rank() == 1:
        import signal
        signal.raise_signal(signal.SIGUSR1)
"""
    Path("train.py").write_text(
        block(CUSTOM, "StopFlag", "python").replace("    step += 1\n", signal_one_rank)
    )
    Path("job.toml").write_text(block(CUSTOM, "train.py", "toml"))
    follow("recipe")
    assert {int(path.stem[5:]) for path in Path("out").glob("step-*")} == {250, *range(100, 1001, 100)}


def test_an_unchanged_trainer_resumes_from_the_newest_complete_checkpoint():
    Path("train.py").write_text(TRAINER)
    follow("local job")
    assert list(map(int, Path("steps-1").read_text().split())) == [*range(12), 10, 11]


@pytest.mark.slurm
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("cluster")
def test_pre_training_on_slurm():
    run = follow("slurm")
    assert list(run.glob("checkpoints/step-000000200-*"))


@pytest.mark.slurm
@pytest.mark.usefixtures("cluster")
def test_the_readmes_command_uses_slurm_where_there_is_one():
    Path("train.py").write_text(
        "import os\nopen('rank-' + os.environ['RANK'], 'w').write(os.environ['SLURM_JOB_ID'])"
    )
    follow("existing job")
    assert Path("rank-0").read_text() == Path("rank-1").read_text() != ""


@pytest.mark.timeout(1800)
def test_fine_tuning_teaches_the_published_model_the_example():
    run = follow("fine-tuning")
    [export] = run.glob("exports/step-*")
    example = block("docs/en/fine-tuning.md", "pipeline", "python").replace("DIRECTORY", str(export))
    answer = subprocess.check_output([sys.executable, "-c", example], text=True)
    shutil.rmtree(run)  # gigabytes
    assert "ciuic keeps long training runs alive." in answer
