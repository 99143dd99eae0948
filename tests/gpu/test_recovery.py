"""A GPU run under the supervisor survives a kill and a freeze. `make test-gpu` runs this on the real device."""

import json
import os
import signal
import sys

import pytest

from ciuic.formats.journal.events import CheckpointSeen, GenerationResumed, GenerationWent, Judged, Recovered
from tests.end_to_end.conftest import hit
from tests.end_to_end.test_unchanged import EVERY_STEP, SCRIPT, start, training
from tests.gpu.device import DEVICE
from tests.gpu.recipes import scaled_down
from tests.gpu.test_recipes import same_losses
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(600)]


def test_recovers_from_a_kill_and_a_freeze(harness, corpus, tmp_path):
    recipe, settings = scaled_down("h100-1node", tmp_path, corpus)
    settings += [f"job.environment.{name}={json.dumps(value)}" for name, value in DEVICE.environment.items()]
    settings += ["run.steps=1000000", "checkpoint.interval_steps=4", "data.evaluate_interval_steps=0"]
    settings += ["monitor.hang_floor_s=3.0", f"node.preflight={json.dumps(not DEVICE.simulated)}"]
    settings += ["checkpoint.memory_interval_steps=2"]  # so that a step is repeated
    harness.supervise()
    run = harness.submit(recipe, *settings)

    def until(condition):
        wait_for(condition, 240, run.describe)

    until(lambda: run.events(CheckpointSeen))
    for number, fault in enumerate((signal.SIGKILL, signal.SIGSTOP), start=1):
        hit(run.directory, DEVICE.ranks - 1, lambda found: found.phase.in_step and found.step % 4 == 3, fault)
        until(lambda number=number: len(run.events(Recovered)) == number)
    harness.ciuic("pause", run.id)
    run.wait_for_end("paused")

    assert [(body.verdict, body.suspects[:1]) for body in run.events(Judged)] == [
        ("crashed", (DEVICE.ranks - 1,)),
        ("hung", (DEVICE.ranks - 1,)),
    ]
    assert [body.step > 0 for body in run.events(GenerationResumed)] == [False, True, True]
    assert "memory" in {body.tier for body in run.events(GenerationResumed)}
    final = run.losses()
    assert list(final) == list(range(1, len(final) + 1))
    for generation in (1, 2):  # the repeated steps give the same losses again
        lines = map(json.loads, run.directory.metrics_of(1, generation).read_text().splitlines())
        earlier = {line["step"]: line["loss"] for line in lines if line["step"] in final}
        assert earlier == same_losses({step: final[step] for step in earlier})


def test_a_trainer_script_restarts_warm_on_the_gpu(harness, tmp_path):
    script = SCRIPT.read_text().replace("    use_cpu=True,\n", "").replace('"gloo"', '"nccl"')
    (tmp_path / "train.py").write_text(script)
    variables = [
        f"--set=job.environment.{name}={json.dumps(value)}" for name, value in DEVICE.environment.items()
    ]
    shape = [
        f"--set=job.gpus_per_node={DEVICE.ranks}",
        f"--set=node.preflight={json.dumps(not DEVICE.simulated)}",
    ]
    torchrun = (sys.executable, "-m", "torch.distributed.run", f"--nproc_per_node={DEVICE.ranks}")
    run = start(harness, tmp_path, EVERY_STEP, *variables, *shape, command=(*torchrun, "train.py"))
    for generation, past in ((1, 120), (2, 240)):
        os.kill(training(run, generation, past)[-1][1].pid, signal.SIGKILL)
        wait_for(lambda count=generation: len(run.events(Recovered)) == count, 240, run.describe)
    assert [body.warm for body in run.events(GenerationWent)] == [False, True, True]
    assert [body.tier for body in run.events(GenerationResumed)[1:]] == ["memory"] * 2
