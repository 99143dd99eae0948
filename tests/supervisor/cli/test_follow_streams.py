"""A redirected `--follow` gives each stream what the program wrote there."""

import os
import subprocess
import sys

import pytest

from contract import _streams
from contract.journaling._events import Judged
from contract.masking import masker
from slurm.agent.workers.output import NodeLog, WorkerOutput
from supervisor.adapters._runs import runs_under
from supervisor.cli.log_merge import _ProgramOutput
from tests.harness.harness import SETTINGS, TORCHRUN
from tests.supervisor.conftest import bare_run
from tests.terminal import CIUIC
from tests.waiting import wait_for

RESULTS = r"""
import json, os, sys
if os.environ.get("RANK", "0") == "0":
    sys.stdout.buffer.write("a,损失\r\n\n".encode() + bytes(range(256)))
    print("\r 50%|#\r100%|##\na warning", file=sys.stderr)
    sys.stdout.write(json.dumps(list(range(400_000))))
"""
STEPS = r"""
import torch, ciuic_progress, gate, os, sys
ciuic_progress.page_from_environment()
if os.environ["RANK"] == "0":
    print("begins", end=";")
    print("a warning", file=sys.stderr)
torch.distributed.init_process_group("gloo")
gate.reach(0)
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
STEPS_ON_STDERR = r"""
import gate, sys
for step in range(1, 8):
    print("x", end="")
    print(f" iteration {step}/ 9 | lm loss: 1.0 |", file=sys.stderr)
    gate.reach(step)
import missing
"""


def follow(harness, *command, stderr=subprocess.PIPE):
    settings = (*SETTINGS, f"alerts.wecom.base_url={harness.bot.url}", "checkpoint.resume=self")
    words = [CIUIC, "run", "--follow", *(f"--set={item}" for item in settings), "--", *command]
    process = subprocess.Popen(
        words, cwd=harness.project, env=harness.environment(), stdout=subprocess.PIPE, stderr=stderr
    )
    return process, harness.adopt(wait_for(lambda: runs_under(harness.root), what="the run")[0])


@pytest.mark.parametrize(
    "launcher", [(), pytest.param(TORCHRUN, marks=[pytest.mark.slow, pytest.mark.train])]
)
def test_stdout_has_the_same_bytes_as_without_ciuic(harness, launcher):
    (harness.project / "results.py").write_text(RESULTS)
    process, run = follow(harness, sys.executable, *launcher, "results.py")
    output, errors = process.communicate(timeout=200)
    same = output == subprocess.check_output([sys.executable, "-c", RESULTS])
    assert (process.returncode, same) == (0, True), errors
    assert b"\n100%|##\na warning\n" in errors
    log = harness.ciuic("logs", run.id).stdout
    assert (log.count("| a warning\n"), log.count("| a,损失\n")) == (1, 1)


@pytest.mark.slow
@pytest.mark.train
def test_the_streams_stay_apart_after_a_restart(harness):
    (harness.project / "steps.py").write_text(STEPS)
    gate = harness.gate(0, rank=1)
    process, run = follow(harness, sys.executable, *TORCHRUN, "steps.py")
    run.wait_at(gate)
    gate.kill(rank=1)
    output, errors = process.communicate(timeout=200)
    assert (process.returncode, output, errors.count(b"a warning\n")) == (0, b"begins;" * 2, 2), errors


@pytest.mark.slow
def test_progress_and_the_cause_are_read_from_stderr(harness):
    (harness.project / "train.py").write_text(STEPS_ON_STDERR)
    gate = harness.gate(7)
    process, run = follow(harness, sys.executable, "train.py")
    run.wait_at(gate)
    gate.open()
    errors = process.communicate(timeout=200)[1].decode()
    (line, *_) = (line for line in errors.splitlines() if line.startswith("ciuic: failure detected"))
    assert "No module named 'missing'" in line
    assert run.events(Judged)[0].step == 7
    assert "missing" in harness.ciuic("diagnose", run.directory.path, check=False).stdout


@pytest.mark.slow
def test_streams_that_go_to_one_place_keep_their_order(harness):
    program = "for n in $(seq 50); do echo out; echo err >&2; done"
    process, _ = follow(harness, "bash", "-c", program, stderr=subprocess.STDOUT)
    assert b"out\nerr\n" * 50 in process.communicate(timeout=200)[0]


def written(run, *pieces, **options):
    """What a follower gets of these pairs of a pipe's index and its data."""
    log = NodeLog(run.attempt(1).log("0"), **options)
    log.mask = masker({"MY_PASSWORD": "example-value-123"})
    output = WorkerOutput(log, 1, 0)
    for index, data in pieces:
        os.write(output.pipes[index].writer, data)
        output.drain()
        log.flush()
    output.close_writer(), output.close(), log.close()
    return _ProgramOutput(run, 1, 0, separate=True).new()


def test_a_job_with_one_pipe_is_still_followed(root):
    assert written(bare_run(root), (0, b"old\n")).merged == ["old\n"]


def test_a_secret_is_stored_in_neither_stream_and_the_change_is_named(root):
    run, pieces = (
        bare_run(root),
        [(index, part) for part in (b"is example-", b"value-123") for index in (0, 1)],
    )
    found = written(run, *pieces, separate=True)
    assert (found.stdout, found.stderr) == (b"is ***", ["is ***\n"])
    assert "credential" in found.notes[0]
    assert not any("example" in path.read_text() for path in _streams.paths(run.attempt(1).log("0")))


@pytest.mark.parametrize("flooded", [0, 1])
def test_a_flood_is_named_and_does_not_cut_the_other_stream(root, flooded):
    pieces = [(flooded, b"a line of the flood\n" * 3000), (1 - flooded, b"kept\n")] * 20
    found = written(bare_run(root), *pieces, separate=True, mb_per_hour=1)
    assert (found.stdout.decode() if flooded else "".join(found.stderr)) == "kept\n" * 20
    assert "left out" in found.notes[0]
