"""The published torchtitan, in the Python that CIUIC_TORCHTITAN_PYTHON names, against a control without ciuic."""

import os
import shutil
import subprocess

import pytest

from ciuic.formats.journal.events import AlertQueued
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, newest
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(900)]
MEMORY, DISK = "checkpoint.memory_interval_steps=1", "checkpoint.memory=false"


def start(harness, step, *settings, words=("disabled",)):
    python = os.environ.get("CIUIC_TORCHTITAN_PYTHON") or pytest.skip("CIUIC_TORCHTITAN_PYTHON is not set")
    harness.variables["HF_HUB_OFFLINE"] = "1"
    harness.add("torchtitan_cpu.py")
    command, gate = (python, *TORCHRUN, "train.py", *words), harness.gate(step)
    run = harness.run(*command, settings=settings)
    harness.supervise()
    run.wait_at(gate, 2)
    return run, command, gate


def digests(folder):
    return [(folder / f"steps-{rank}").read_text().splitlines() for rank in range(2)]


def checkpoints(folder):
    return sorted(path.name for path in (folder / "out/checkpoint").iterdir())


def recovery(run):
    assert " is off in process " not in run.log()
    (text,) = (item.text["en"] for item in run.events(AlertQueued) if item.key.startswith("recovered"))
    return text


@pytest.mark.parametrize(("step", "words"), [(7, ("disabled", "validate")), (17, ("async",))])
def test_it_loses_no_step(harness, step, words):
    run, command, gate = start(harness, step, MEMORY, words=words)
    run.wait_for_snapshot(step)
    gate.kill(rank=1)
    run.wait_for_end()
    control = harness.control(*command)
    assert digests(harness.project) == digests(control)
    assert checkpoints(harness.project) == checkpoints(control)
    assert f"step {step}, from memory; verified" in recovery(run)
    assert run.losses()


@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_its_own_checkpoint_is_checked_and_gets_its_random_numbers(harness, mode):
    run, command, gate = start(harness, 13, DISK, words=(mode,))
    run.wait(lambda: newest(EntryReader(str(run.directory.saves)).read(), Kind.SAVED), "the checkpoint")
    gate.kill(rank=0)
    run.wait_for_end()
    assert digests(harness.project) == [own[:13] + own[10:] for own in digests(harness.control(*command))]
    assert "step 10, from disk; verified" in recovery(run)


def test_it_resumes_from_a_flush_without_ciuic_and_a_newer_checkpoint_of_its_own_counts(harness):
    run, command, gate = start(harness, 7, MEMORY, "supervisor.max_failures=1")
    run.wait_for_snapshot(7)
    gate.kill()
    run.wait_for_end("failed")
    assert checkpoints(harness.project) == ["step-7"]
    subprocess.run(
        command, cwd=harness.project, env=os.environ | {"PYTHONPATH": "."} | harness.variables, check=True
    )
    shutil.rmtree(harness.project / "out/checkpoint/step-24")
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    steps = [int(line.split()[0]) for line in digests(harness.project)[0]]
    assert steps == [*range(1, 25), *range(21, 25)]
