"""Progress and saving on request in Trainer, Lightning and the DeepSpeed engine."""

import json
import math
import os
import re
import signal
import sys

import pytest

from ciuic_hook.shared.record import Source
from ciuic_progress import Phase, _Capability
from tests.ports import free_port

pytestmark = pytest.mark.slow

ENDLESS = "100000000"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc_per_node", "2")


def start(job, python, framework, options, *launcher, **variables):
    program = job.program("frameworks.py")
    return job.start(python, *launcher, program, framework, ENDLESS, OPTIONS=json.dumps(options), **variables)


def training(job, ranks):
    return job.until(lambda: len(found := job.records()) == ranks and job.page(found[-1]).step > 2 and found)


def request_save(job, records):
    """The signal reaches the ranks many steps apart. Returns the step at which all have left with 75."""
    for record in records[:-1]:
        os.kill(record.pid, signal.SIGUSR1)
        later = job.page(record).step + 5
        job.until(lambda record=record, later=later: job.page(record).step > later)
    os.kill(records[-1].pid, signal.SIGUSR1)
    job.started[-1].wait()
    assert [record.exit_code for record in job.records()] == [75] * len(records), job.log()
    assert "ciuic: " not in job.log()
    (step,) = {job.page(record).step for record in records}
    return step


@pytest.mark.parametrize(
    "options",
    [
        {"save_strategy": "no", "save_only_model": True},
        {"save_strategy": "best", "eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"},
    ],
)
def test_trainer_ranks_save_a_complete_checkpoint_at_the_same_step(job, options):
    start(job, sys.executable, "transformers", options, *TORCHRUN)
    records = training(job, 2)
    assert {(item.source, item.framework, item.saves) for item in records} == {
        (Source.FRAMEWORK, "transformers", True)
    }
    assert math.isfinite(job.page(records[0]).loss)
    assert job.page(records[0]).capabilities == _Capability.SAVE_ON_REQUEST | _Capability.PROFILES
    step = request_save(job, records)
    saved = {path.name: path.read_bytes() for path in (job.folder / f"out/checkpoint-{step}").iterdir()}
    assert saved.keys() >= {"optimizer.pt", "rng_state_0.pth", "rng_state_1.pth", "trainer_state.json"}
    assert not any(b"ciuic_" in content.replace(os.fsencode(job.folder), b"") for content in saved.values())


def test_trainer_on_deepspeed_is_reported_and_saved_as_trainer(job):
    zero = {
        "train_batch_size": "auto",
        "gradient_accumulation_steps": "auto",
        "zero_optimization": {"stage": 2},
    }
    start(job, sys.executable, "transformers", {"deepspeed": zero, "save_strategy": "no"}, *TORCHRUN)
    step = request_save(job, training(job, 2))
    assert {record.framework for record in job.records()} == {"transformers"}
    assert len(list(job.folder.glob(f"out/checkpoint-{step}/global_step{step}/*optim_states.pt"))) == 2


def test_the_progress_callback_reports_and_saves_alone(job):
    start(job, sys.executable, "transformers", {"save_strategy": "no", "progress": True})
    records = training(job, 1)
    assert records[0].source is Source.PROGRAM
    step = request_save(job, records)
    assert [path.name for path in (job.folder / "out").glob("checkpoint-*")] == [f"checkpoint-{step}"]


def test_the_progress_callback_stops_all_ranks_when_one_is_signalled(job):
    start(job, sys.executable, "transformers", {"save_strategy": "no", "progress": True}, *TORCHRUN)
    records = training(job, 2)
    assert all(job.page(record).capabilities & _Capability.SAVE_ON_REQUEST for record in records)
    os.kill(records[1].pid, signal.SIGUSR1)
    job.started[-1].wait()
    (saved,) = (job.folder / "out").glob("checkpoint-*")
    assert {f"checkpoint-{job.page(record).step}" for record in records} == {saved.name}
    assert len(list(saved.glob("rng_state_*.pth"))) == 2
    assert 75 in [record.exit_code for record in job.records()]


def test_a_handler_of_the_program_stays(job):
    process = start(job, sys.executable, "transformers", {"save_strategy": "no", "own_handler": True})
    assert not training(job, 1)[0].saves
    process.send_signal(signal.SIGUSR1)
    assert process.wait() == 42
    assert "the program handles SIGUSR1" in job.log()


def test_trainer_reaches_the_same_weights_as_without_the_hook(job):
    command = (sys.executable, job.program("frameworks.py"), "transformers", "5")
    on, off = (job.run(*command, CIUIC_HOOK=value).stdout.partition("weights")[2] for value in "10")
    assert on == off != ""
    (record,) = job.records()
    assert (job.page(record).step, job.page(record).phase, record.saves) == (5, Phase.EXIT, False)
    assert job.page(record).capabilities == 0


def test_an_exception_in_training_is_not_placed_after_it(job):
    job.python(
        """
        import torch, transformers
        class Failing(torch.nn.Linear):
            def forward(self, x):
                raise ValueError("bad batch")
        arguments = transformers.TrainingArguments("out", use_cpu=True, report_to=[])
        transformers.Trainer(Failing(1, 1), arguments, train_dataset=[{"x": torch.ones(1)}]).train()
        """
    )
    (record,) = job.records()
    assert (job.page(record).exception["type"], job.page(record).phase) == ("ValueError", Phase.FORWARD)


def test_a_lightning_loss_names_the_step_that_its_batch_is_part_of(job):
    done = job.python(
        """
        import lightning, torch
        from ciuic_hook import this_process
        class Model(lightning.LightningModule):
            def training_step(self, batch, _index):
                return self.weight.sum() * batch.sum()
            def on_train_batch_end(self, *_):
                print("step", this_process.current().page.read().loss_step)
            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), lr=0.1)
        model = Model()
        model.weight = torch.nn.Parameter(torch.ones(1))
        quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
        trainer = lightning.Trainer(max_epochs=1, accumulate_grad_batches=2, accelerator="cpu", **quiet)
        trainer.fit(model, torch.utils.data.DataLoader(torch.ones(4, 1)))
        """
    )
    assert re.findall(r"^step (\d)", done.stdout, re.MULTILINE) == ["1", "1", "2", "2"], done.stderr


def test_a_loss_of_keep_names_the_step_that_is_running(job):
    done = job.python(
        """
        import torch, ciuic_progress
        state = ciuic_progress.keep(model=torch.nn.Linear(1, 1), folder="out")
        for step in state.steps(3):
            state.report(torch.tensor(float(step)))
        """
    )
    page = job.page(job.records()[0])
    assert (page.loss_step, page.loss) == (3, 2.0), done.stderr


def test_the_deepspeed_engine_reports_optimizer_steps(job):
    done = job.run(sys.executable, *TORCHRUN, job.program("frameworks.py"), "deepspeed", "5")
    assert (done.returncode, "ciuic: " in done.stderr) == (0, False), done.stderr
    found = [
        (item.source, item.framework, job.page(item).step, job.page(item).loss) for item in job.records()
    ]
    assert found == [(Source.FRAMEWORK, "deepspeed", 5, 3.0)] * 2
    assert [job.page(item).loss_step for item in job.records()] == [5, 5]


def test_lightnings_own_ranks_save_at_the_same_step(job):
    start(job, sys.executable, "lightning", {"devices": 2, "strategy": "ddp"})
    records = training(job, 2)
    found = [(item.rank, item.world_size, item.framework, job.page(item).loss) for item in records]
    assert found == [(rank, 2, "lightning", 3.0) for rank in range(2)]
    step = request_save(job, records)
    load = f"import torch; print(torch.load('checkpoints/ciuic-step={step}.ckpt')['global_step'])"
    assert job.run(sys.executable, "-E", "-c", load).stdout == f"{step}\n"


def test_lightning_does_not_requeue_the_slurm_job(job):
    os.chmod(job.write("bin/scontrol", "#!/bin/sh\ntouch requeued\n"), 0o755)  # noqa: PTH101
    slurm = {
        "SLURM_NTASKS": "1",
        "SLURM_JOB_ID": "1",
        "SLURM_JOB_NAME": "job",
        "MASTER_PORT": str(free_port()),
    }
    slurm |= dict.fromkeys(["SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID"], "0")
    start(
        job,
        sys.executable,
        "pytorch_lightning",
        {"enable_checkpointing": False},
        PATH=f"{job.folder}/bin",
        **slurm,
    )
    step = request_save(job, training(job, 1))
    assert "auto-requeueing enabled" in job.log()
    assert (job.folder / f"checkpoints/ciuic-step={step}.ckpt").exists()
    assert not (job.folder / "requeued").exists()
