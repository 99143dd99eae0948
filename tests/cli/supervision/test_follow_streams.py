"""A redirected `--follow` gives each stream what the program wrote there."""

import errno
import os
import stat
import subprocess
import sys

import pytest

from ciuic.agent.workers import spool as writing
from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.agent.workers.spool import Spool
from ciuic.cli.supervision.delivery import Delivery
from ciuic.cli.supervision.log_merge import ProgramOutput
from ciuic.formats import spool
from ciuic.formats.journal.events import Judged
from ciuic.messages import code_of
from ciuic.supervisor.adapters.runs import runs_under
from ciuic.system.masking import masker
from tests.harness.harness import SETTINGS, TORCHRUN
from tests.supervisor.runs import bare_run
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


def follow(harness, *command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, options=()):
    settings = (*SETTINGS, f"alerts.wecom.base_url={harness.bot.url}", "checkpoint.resume=self")
    words = [CIUIC, "run", "--follow", *options, *(f"--set={item}" for item in settings), "--", *command]
    process = subprocess.Popen(
        words, cwd=harness.project, env=harness.environment(), stdout=stdout, stderr=stderr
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


def test_output_that_the_file_does_not_take_is_kept_for_the_next_follower(harness):
    with open("/dev/full", "wb") as full:
        process, run = follow(harness, "seq", "5", stdout=full)
    errors = process.communicate(timeout=200)[1].decode()
    assert (process.returncode, "No space left on device" in errors) == (1, True), errors
    assert [harness.ciuic("wait", "--follow", run.id).stdout for _ in range(2)] == ["1\n2\n3\n4\n5\n", ""]


@pytest.mark.slow
def test_a_follower_that_takes_over_continues_where_the_last_one_stopped(harness):
    (harness.project / "two.py").write_text(
        "import gate; print('one', flush=True); gate.reach(0); print('two')"
    )
    gate = harness.gate(0)
    process, run = follow(harness, sys.executable, "two.py")
    assert process.stdout.readline() == b"one\n"
    process.terminate()
    assert process.communicate(timeout=200)[0] == b""
    gate.open()
    assert harness.ciuic("wait", "--follow", run.id).stdout == "two\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "mode", "code"), [("seq 3", "wb", 1), ("seq 3", "ab", 0), ("true", "wb", 0)]
)
def test_a_repeated_command_fails_if_its_file_has_lost_the_output(harness, command, mode, code):
    results = []
    for _ in range(2):
        with (harness.project / "out").open(mode) as file:
            process, _ = follow(harness, *command.split(), stdout=file, options=["--id=job"])
        results.append((process.communicate(timeout=200)[1].count(b"is an empty file"), process.returncode))
    assert results == [(0, 0), (code, code)]


def test_the_log_of_a_command_with_the_users_file_has_its_masked_end(root, tmp_path):
    path = bare_run(root).attempt(1).log("0")
    log = NodeLog(path, 0, stderr=NodeLog(tmp_path / "stderr"))
    log.mask = masker({"HF_TOKEN": "example-value-for-a-test"})
    with (tmp_path / "out").open("wb", buffering=0) as file:
        file.write(b"the shell's own line\n")
        output = WorkerOutput(log, 1, 0, file=file.fileno())
        for data in (b"first\n", b"", b"many\n" * 400_000 + b"last example-value-for-a-test\n"):
            os.write(output.writer, data)
            output.drain()
        output.close_writer()
        output.close()
    log.close()
    lines = [line.partition("| ")[2] for line in path.read_text().splitlines() if " r0 " in line]
    assert (lines[0], set(lines[1:-1]), lines[-1]) == ("first", {"many"}, "last ***")
    assert (tmp_path / "out").stat().st_size > 2_000_000


@pytest.mark.slow
@pytest.mark.train
def test_a_training_writes_by_line_so_that_a_kill_loses_none(harness):
    step = "torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()"
    (harness.project / "train.py").write_text(f"import gate, torch; {step}; print('one'); gate.reach(0)")
    gate = harness.gate(0)
    process, _ = follow(harness, sys.executable, "train.py")
    assert process.stdout.readline() == b"one\n"
    gate.open()
    assert process.communicate(timeout=200)[0] == b""


def test_without_a_redirected_follower_python_writes_by_line_as_on_a_terminal(harness):
    gate = harness.gate(0)
    run = harness.run(sys.executable, "-c", "import gate; print('o' + 'ne'); gate.reach(0)")
    run.wait(lambda: "| one" in harness.ciuic("logs", run.id, check=False).stdout, "the line")
    gate.open()


class Follower(Delivery):
    def __init__(self, run):
        self.output, self.said = bytearray(), []
        super().__init__(run, self.output.extend, self.said.append)


def writer_of(run, node="0", *, several=False):
    stream = spool.stream_of(run.attempt(1).log(node))
    return Spool(stream, spool.follower_lock(run, None), shared=True, several=several)


def stored(run):
    return [path for path in run.path.rglob("*.out") if path.stat().st_size]


def written(run, *pieces, mb_per_hour=0):
    """Write these pairs of a pipe's index and its data, as a worker with separate streams."""
    path = run.attempt(1).log("0")
    log = NodeLog(
        path, mb_per_hour, writer_of(run), NodeLog(spool.errors(spool.stream_of(path)), mb_per_hour)
    )
    log.mask = masker({"MY_PASSWORD": "example-value-123"})
    output = WorkerOutput(log, 1, 0)
    for index, data in pieces:
        os.write(output.pipes[index].writer, data)
        output.drain()
        log.flush()
    output.close_writer(), output.close(), log.close()
    return ProgramOutput(run, 1, 0, delivered=True).new()


def delivered(run):
    follower = Follower(run)
    follower.finish(1)
    return bytes(follower.output)


def test_a_job_without_a_stream_is_followed_in_its_log(root):
    run = bare_run(root)
    log = NodeLog(run.attempt(1).log("0"))
    log.add(1, 0, "old"), log.close()
    assert ProgramOutput(run, 1, 0, delivered=True).new().merged == ["old\n"]


def test_a_secret_reaches_stdout_through_a_private_file_and_stays_nowhere(root):
    run = bare_run(root)
    found = written(run, *((index, part) for part in (b"is example-", b"value-123") for index in (0, 1)))
    assert [stat.S_IMODE(path.stat().st_mode) for path in stored(run)] == [0o600]
    assert (delivered(run), found.stderr, found.merged) == (b"is example-value-123", ["is ***\n"], [])
    assert not any(b"value-123" in path.read_bytes() for path in run.path.rglob("*") if path.is_file())


@pytest.mark.parametrize("flooded", [0, 1])
def test_only_stderr_has_a_limit(root, flooded):
    run, pieces = bare_run(root), [(flooded, b"a line of the flood\n" * 3000), (1 - flooded, b"kept\n")] * 20
    found = written(run, *pieces, mb_per_hour=1)
    assert delivered(run) == b"".join(data for index, data in pieces if index == 0)
    assert "left out" in found.notes[0] if flooded else (found.stderr, found.notes) == (["kept\n"] * 20, [])


def test_delivered_segments_are_removed_while_the_job_runs(root, monkeypatch):
    monkeypatch.setattr(writing, "_SEGMENT", 10)
    run = bare_run(root)
    writer, follower = writer_of(run), Follower(run)
    for number in range(100):
        writer.feed(0, b"%d," % number)
        follower.poll(1)
        assert len(stored(run)) == 1
    writer.close(), follower.finish(1)
    assert (follower.output, stored(run)) == (b"".join(b"%d," % number for number in range(100)), [])


def test_lines_of_several_ranks_and_nodes_stay_whole(root):
    run = bare_run(root)
    first, second, follower = writer_of(run, several=True), writer_of(run, "1", several=True), Follower(run)
    for writer, rank, data in [
        (first, 0, b"ze"),
        (first, 1, b"o"),
        (second, 2, b"two\n"),
        (first, 1, b"ne\n"),
    ]:
        writer.feed(rank, data)
        follower.poll(1)
    first.feed(0, b"ro"), first.close(), second.close(), follower.finish(1)
    assert follower.output == b"two\none\nzero"


def test_each_nodes_command_delivers_its_own_stream_and_its_predecessors(root):
    run = bare_run(root)
    for node in ("1", "1-restart1", "10", "0"):
        writer = writer_of(run, node)
        writer.feed(0, f"{node};".encode()), writer.close()
    follower = Follower(run)
    assert follower.claim(1)
    follower.finish(1)
    assert follower.output == b"1;1-restart1;"


@pytest.mark.parametrize("followed", [True, False])
def test_on_a_full_disk_the_program_waits_for_a_follower_or_the_loss_is_named(root, monkeypatch, followed):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(writing, "_IN_MEMORY", 3)
    run = bare_run(root)
    writer, follower = writer_of(run), Follower(run)
    assert not followed or (follower.claim(None) and not Follower(run).claim(None))
    writer.feed(0, b"one ")
    with monkeypatch.context() as disk:
        disk.setattr(os, "write", refuse)
        writer.feed(0, b"two "), writer.flush()
        assert writer.full == followed
    writer.feed(0, b"three"), writer.close(), follower.finish(1)
    expected = (b"one two three", True, []) if followed else (b"one three", False, ["output.lost"])
    assert (follower.output, follower.complete, list(map(code_of, follower.said))) == expected
