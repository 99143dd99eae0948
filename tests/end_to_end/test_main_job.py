"""The main job with the real trainer: hurt it in every phase, and nothing of the training may differ."""

import os
import signal
from pathlib import Path

import pytest

from ciuic.formats.checkpoints.manifest import NAME, directories, examine
from ciuic.formats.journal.events import GenerationResumed, Judged, Recovered
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import ExitCode, Phase
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.conftest import hit, wait_for_worker
from tests.harness.harness import Harness
from tests.supervisor.schemas import check
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]

STEPS = 60
SETTINGS = (
    f"run.steps={STEPS}",
    "checkpoint.interval_steps=8",
    "checkpoint.keep_last=3",
    "data.evaluate_interval_steps=25",
    "supervisor.in_place_limit=20",
    "supervisor.max_failures=20",
)


@pytest.fixture
def harness(tmp_path):
    with Harness(tmp_path / "运行 runs") as made:
        yield made


def generation_of(run) -> int:
    resumes = sorted(run.directory.attempts.glob("*/resume-g*.json"))
    return int(resumes[-1].stem.removeprefix("resume-g")) if resumes else 0


def after_generation(run, number: int, phase: Phase | None = None) -> WorkerHeartbeat:
    """A worker of a later generation than this."""

    def ready(found: WorkerHeartbeat) -> bool:
        return generation_of(run) > number and (phase is None or found.phase is phase)

    return wait_for_worker(run.directory, 1, ready)


def kill_in_save(run, *, complete_shards: bool) -> Path:
    """SIGKILL rank 0 while a checkpoint has no manifest yet: during the save, or when all shards stand."""
    known, pid = set(directories(run.directory)), wait_for_worker(run.directory, 0, lambda found: True).pid
    needed = {"rank-00000.pt", "rank-00001.pt"} if complete_shards else set()

    def unfinished() -> Path | None:
        for directory in set(directories(run.directory)) - known:
            names = {entry.name for entry in directory.glob("*")}
            if names and NAME not in names and needed <= names:
                return directory
        return None

    def stands() -> bool:
        return "T (stopped)" in Path(f"/proc/{pid}/status").read_text()

    def caught() -> Path | None:
        if not unfinished():
            return None
        os.kill(pid, signal.SIGSTOP)  # or the manifest may come between the look and the kill
        wait_for(stands, 30, "rank 0 does not stop")
        found = unfinished()
        os.kill(pid, signal.SIGKILL if found else signal.SIGCONT)
        return found

    return wait_for(caught, 90, "no save was caught in the act", every_s=0.001)  # type: ignore[return-value]


def test_recovered_equals_uninterrupted_after_faults_in_every_phase(harness, train, warm, tmp_path) -> None:
    supervisor = harness.supervise(fork=False)
    run = train(*SETTINGS, "checkpoint.memory_interval_steps=1", "monitor.hang_floor_s=3.0", patch="paced")
    # before the first step
    hit(run.directory, 1, lambda found: found.phase is not Phase.UNKNOWN and found.step == 0)
    # in the middle of the steps
    after_generation(run, 1)
    hit(run.directory, 1, lambda found: found.step >= 10)
    # during a save, and between the last shard and the manifest
    after_generation(run, 2)
    half = kill_in_save(run, complete_shards=False)
    after_generation(run, 3)
    almost = kill_in_save(run, complete_shards=True)
    # right after a resume
    before = generation_of(run)
    wait_for(lambda: generation_of(run) > before, 60, "no resume")
    hit(run.directory, 1, lambda found: True)
    # frozen
    after_generation(run, before + 1)
    hit(run.directory, 1, lambda found: found.step >= 40 and found.phase.in_step, signal.SIGSTOP)

    run.wait_for_end()
    assert supervisor.poll() is None
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)
    assert list(run.losses()) == list(range(1, STEPS + 1))
    verdicts = [(body.verdict, body.suspects[:1]) for body in run.events(Judged)]
    assert [kind for kind, _ in verdicts].count("hung") == 1, verdicts
    assert ("hung", (1,)) in verdicts
    repeated = [body.repeated_steps for body in run.events(Recovered)]
    assert len(repeated) >= 4
    assert max(repeated) <= 1
    assert "memory" in {body.tier for body in run.events(GenerationResumed)}
    for directory in (half, almost):
        if directory.exists():
            assert not examine(directory, deep=False).valid, "what was killed in the act must not count"
    assert check("replay", harness.ciuic("replay", str(run.directory.path), "--json").stdout)["verdicts"], (
        "nothing was judged again"
    )
    texts = harness.bot.texts()
    assert any("恢复" in text for text in texts), texts


@pytest.mark.slow  # the trainer's and the supervisor's tests each cover their half
def test_damaged_checkpoints_are_skipped_and_none_valid_is_refused(harness, train) -> None:
    first, second = harness.gate(19, generation=1), harness.gate(19, generation=2)
    run = train(*SETTINGS, "checkpoint.memory=false", "checkpoint.background=false")
    harness.supervise()
    run.wait_at(first, ranks=2)
    newest = directories(run.directory)[0]
    shard = next(path for path in newest.iterdir() if path.name.startswith("rank-"))
    data = bytearray(shard.read_bytes())
    data[len(data) // 2] ^= 1
    shard.write_bytes(data)
    first.kill()
    run.wait_at(second, ranks=2)
    log = run.log()
    assert f"{newest.name} skipped" in log
    assert "checksum" in log

    for directory in directories(run.directory):
        (directory / NAME).unlink(missing_ok=True)
    second.kill()
    run.wait_for_end("failed")
    exits = [
        int(body.signature is not None)
        for body in run.events()
        if isinstance(body, Judged) and body.verdict == "refused"
    ]
    assert exits
    wait_for(lambda: any("checkpoint" in text.lower() or "检查点" in text for text in harness.bot.texts()))
    assert run.status()["state"] == "failed"


@pytest.mark.slow  # tests/cluster/test_training.py does the same on Slurm
def test_time_limit_signal_saves_and_the_next_attempt_goes_on(harness, train) -> None:
    run = train(*SETTINGS, patch="paced")
    harness.supervise()
    wait_for_worker(run.directory, 0, lambda found: found.step >= 5)
    agent = next(iter((run.directory.attempt(1).alive).iterdir()))
    assert agent.exists()
    os.kill(run.heartbeats()[0].pid, signal.SIGUSR1)
    run.wait_for_end()
    assert len(run.status()["attempts"]) == 2
    assert list(run.losses()) == list(range(1, STEPS + 1))
    assert ExitCode.SAVED == 75
