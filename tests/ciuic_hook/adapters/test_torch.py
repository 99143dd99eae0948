"""The hook in real torch programs and under real launchers."""

import json
import sys
from pathlib import Path

import pytest

from ciuic_hook.shared.record import Source
from tests.gpu import device
from tests.ports import free_port

BIN = Path(sys.executable).parent


def test_a_plain_program_shows_activity_and_compiles_and_pickles_as_without_the_hook(job):
    done = job.run(sys.executable, job.program("plain_torch.py"))
    assert (done.returncode, "ciuic: " in done.stderr) == (0, False), done.stderr
    assert json.loads(done.stdout) == {
        "before": "process",
        "after": "activity",
        "batches": 3,
        "in pickle": False,
        "graphs": 2,
        "compiled moves": True,
        "breaks": [],
    }
    assert [(record.rank, record.world_size, record.exit_code) for record in job.records()] == [(0, 1, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun --nproc_per_node 2 --master_port PORT",
        "accelerate launch --multi_gpu --num_processes 2 --main_process_port PORT",
        "deepspeed --num_gpus 2 --master_port PORT",
    ],
)
def test_exactly_the_ranks_of_a_launcher_register(job, launcher):
    name, *words = launcher.replace("PORT", str(free_port())).split()
    # As in rank mode, the launcher itself has the variables of a rank.
    given = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    done = job.run(str(BIN / name), *words, job.program("ddp.py"), **given)
    assert (done.returncode, "ciuic: " in done.stderr) == (0, False), done.stderr
    found = [
        (item.rank, item.local_rank, item.world_size, item.source, item.exit_code) for item in job.records()
    ]
    assert found == [(rank, rank, 2, Source.ACTIVITY, 0) for rank in range(2)]


@pytest.mark.slow
def test_spawned_ranks_register_and_report_their_exception(job):
    done = job.run(sys.executable, job.program("ddp.py"), "spawn")
    assert [(item.rank, item.local_rank, item.world_size) for item in job.records()] == [
        (0, 0, 2),
        (1, 1, 2),
    ], done
    failed = job.records()[1]
    assert (failed.exit_code, job.page(failed).exception) == (
        1,
        {"type": "ValueError", "text": "rank 1 gives up"},
    )


@pytest.mark.slow
def test_a_loss_on_the_gpu_is_reported_without_waiting_for_the_device(job):
    program = """
        import torch
        from ciuic_hook.runtime.step_reporter import StepReporter

        training = StepReporter.open("deepspeed")
        training.begin(0)
        for step in range(3):
            loss = torch.full((), float(step), device="cuda")
            training.report_tensor(loss, step + 1, 2)
        loss.item()  # shows that a wait is traced
    """
    done = job.python(program, **device.ENVIRONMENT, **{device.TRACE: str(job.folder)})
    assert (done.returncode, done.stderr) == (0, "")
    page = job.page(job.records()[0])
    assert (page.loss_step, page.loss) == (2, 2.0)  # that of the step before
    trace = device.Trace(job.folder)
    assert (len(trace.select("sync")), trace.select("hazard")) == (1, [])
