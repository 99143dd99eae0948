"""Each kind of fault in real processes: the verdict's class, rank and phase, and evidence with the guilty frame."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.evidence import read_evidence
from ciuic.slurm.submission.create import first_attempt
from tests.standin import expected_losses
from tests.waiting import freeze, wait_for

QUICK_HANGS = ("monitor.hang_floor_s=1.5", "monitor.first_step_s=20")


def frames(run, generation: int, rank: int) -> list[str]:
    found = read_evidence(run.attempt(1).evidence(generation), "0")
    assert found is not None
    [worker] = [item for item in found.workers if item.rank == rank]
    return [frame.name for frame in worker.threads[0].frames]


@pytest.mark.slow  # tests/end_to_end/test_hangs.py names hangs of the real trainer
def test_hangs_are_named_by_rank_and_phase_and_show_the_guilty_frame(harness) -> None:
    run = harness.standin("--faults", "loader,lock,gil", "--step-time=0.15", settings=QUICK_HANGS)
    assert harness.supervise("--until-done").wait(150) == 0
    assert run.history().state == "completed"
    seen = [(item.verdict, item.cause, item.suspects, item.limits["phase"]) for item in run.events(ev.Judged)]
    assert seen == [
        ("hung", "hang", (1,), "data"),
        ("hung", "hang", (1,), "forward"),
        ("hung", "hang", (1,), "forward"),
    ]
    asleep, locked, looping = run.events(ev.Judged)
    calm = max(asleep.limits["busy"], locked.limits["busy"])
    assert looping.limits["busy"] > calm, "a loop in C uses the CPU, however little of it there is"
    guilty = {1: "next_batch", 2: "update_shared_state", 3: "multiply_matrices"}
    kept = {item.generation: item for item in run.events(ev.EvidenceKept)}
    for generation, function in guilty.items():
        assert function in frames(run.directory, generation, rank=1)
        assert f"rank 1 in {function} (standin.py:" in kept[generation].digest["en"]
        assert "rank 0 in Group._receive" in kept[generation].digest["en"]
        assert kept[generation].path == str(run.directory.attempt(1).evidence(generation))
    story = harness.ciuic("explain", run.id, "--lang", "en").stdout
    assert all(function in story for function in guilty.values())
    assert any("rank 1 在 multiply_matrices" in text for text in harness.bot.texts())
    assert run.losses() == expected_losses(40)


def test_a_dump_on_demand_ends_nothing_with_a_supervisor_and_without(harness) -> None:
    run, _ = harness.standin_at(3)
    alone = harness.ciuic("dump", run.id)
    assert "no supervisor is running" in alone.stderr
    harness.supervise()
    wait_for(lambda: run.events(ev.SupervisorStarted)[1:], what="the supervisor")
    before = run.workers()
    helped = harness.ciuic("dump", run.id)
    for done in (alone, helped):
        first, groups = done.stdout.splitlines()[:2]
        directory = Path(first.partition(": ")[2])
        assert directory.is_relative_to(run.directory.attempt(1).evidence(1))
        assert "Standin" in (directory / "0.txt").read_text()
        assert "rank" in groups
    assert [item.pid for item in run.workers().values()] == [item.pid for item in before.values()]
    assert not run.events(ev.Judged)
    harness.ciuic("cancel", run.id)
    refused = harness.ciuic("dump", run.id, check=False)
    assert (refused.returncode, "nothing to dump" in refused.stdout) == (1, True)


def test_a_supervisor_that_was_frozen_judges_nothing_by_old_eyes(harness) -> None:
    """The program has to train through the freeze, which is longer than the hang limit."""
    run = harness.standin("--step-time=0.05", steps=5000, settings=QUICK_HANGS)
    supervisor = harness.supervise()
    run.wait(lambda: run.history().newest_checkpoint, "a checkpoint")
    freeze(supervisor.pid)
    frozen = time.monotonic()
    before = run.workers()[0].step
    wait_for(
        lambda: time.monotonic() - frozen > 6.0 and run.workers()[0].step > before, what="the time to pass"
    )
    os.kill(supervisor.pid, signal.SIGCONT)
    seen = run.history().newest_checkpoint
    wait_for(lambda: run.history().newest_checkpoint != seen, what="the supervisor's next look")
    assert not run.events(ev.Judged)


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 1 MiB."""
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    mounted = []

    def mount(directory: Path) -> Path:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(directory)], check=True)
        mounted.append(directory)
        return directory

    yield mount
    for directory in mounted:
        subprocess.run(["umount", "-l", str(directory)], check=True)


def fill(ballast: Path) -> None:
    with ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def test_a_full_disk_during_a_save_is_named(harness, small_disk) -> None:
    gate, restart = harness.gate(6), harness.gate(0, "start", generation=2)
    run = harness.standin(start=False)
    small_disk(run.directory.checkpoints)
    assert not first_attempt(run.directory, read_resolved(run.directory.config)).problem
    harness.supervise("--until-done")
    run.wait_at(gate, ranks=2)
    ballast = run.directory.checkpoints / "ballast"
    with pytest.raises(OSError, match="No space left"):
        fill(ballast)
    gate.open()
    [verdict] = wait_for(lambda: run.events(ev.Judged), what="the verdict")[:1]
    ballast.unlink()
    restart.open()
    assert (verdict.verdict, verdict.cause) == ("crashed", "disk-full")
    assert "save" in verdict.reason
    wait_for(lambda: run.history().state == "completed", seconds=60, what="the end")


@pytest.fixture
def memory_group():
    """A memory control group of 64 MiB, of either version; skips where none can be made."""
    for parent, limit in (
        (Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
        (Path("/sys/fs/cgroup"), "memory.max"),
    ):
        group = parent / f"ciuic-test-{os.getpid()}"
        try:
            group.mkdir()
        except OSError:
            continue
        if (group / limit).exists():
            (group / limit).write_text(str(64 << 20))
            break
        group.rmdir()
    else:
        pytest.skip("no memory control group can be made here (not root, or the controller is not delegated)")
    yield group
    wait_for(lambda: not (group / "cgroup.procs").read_text().strip(), what="the group's processes to end")
    group.rmdir()


@pytest.mark.alone  # the kernel counts OOM kills per machine: another test's SIGKILL would pass for one
def test_a_kill_by_the_kernel_for_want_of_memory_is_named(harness, memory_group) -> None:
    run = harness.standin("--faults", "memory", "--group", str(memory_group), steps=20)
    assert harness.supervise("--until-done").wait(60) == 0
    [verdict] = run.events(ev.Judged)
    assert (verdict.verdict, verdict.cause, verdict.suspects) == ("crashed", "host-oom", (1,))
    assert "out of memory" in verdict.reason
    assert "forward" in verdict.reason
    assert run.history().state == "completed"
