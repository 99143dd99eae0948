"""The supervisor, the agents and the built-in trainer with snapshots: what is resumed from, and what is said of it."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.metrics import row_of
from ciuic.messages import code_of
from ciuic.supervisor.view.load import read_journal
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.test_numerics import BAD, BATCH, fault, of_kind, positions
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]

SETTINGS = (
    "checkpoint.memory_interval_steps=1",
    "data.evaluate_interval_steps=0",
    'alerts.wecom.language="en"',
    "supervisor.backoff_s=0.0",
    'schedule={kind="constant"}',
)


def resumes(run) -> list[tuple[int, str, str]]:
    return [(body.step, body.tier, code_of(body.fallback)) for body in of_kind(run, ev.GenerationResumed)]


def alert_with(harness, words: str) -> str:
    texts = harness.bot.texts
    return wait_for(lambda: next((text for text in texts() if words in text), ""), 60, lambda: str(texts()))


@pytest.mark.slow  # test_main_job.py resumes from memory
def test_after_a_kill_status_explain_and_the_alerts_name_the_snapshot(harness, train) -> None:
    gate, later = harness.gate(6), harness.gate(9)
    run = train(*SETTINGS, "run.steps=100000", "checkpoint.interval_steps=100000")
    harness.supervise()
    run.wait_at(gate, ranks=2)
    gate.kill(rank=1)
    run.wait_at(later, ranks=2)
    (recovered,) = of_kind(run, ev.Recovered)
    (failure,), (_, (step, tier, fallback)) = of_kind(run, ev.Judged), resumes(run)
    assert (tier, fallback) == ("memory", "")
    assert recovered.repeated_steps == failure.step - step <= 1

    assert "from the newest snapshot in memory" in alert_with(harness, "restart in place")
    assert f"Resumed at step {step}, from memory" in alert_with(harness, "Training resumed")
    assert f"resumed at step {step}, from memory" in harness.ciuic("explain", run.id, "--lang", "en").stdout
    wait_for(lambda: (run.status()["snapshots"]["step"] or 0) > step, 60, run.describe)
    shown = harness.ciuic("status", run.id, "--lang", "en").stdout
    assert f"Resumed at step {step}, from memory" in shown
    assert "Newest snapshot: step" in shown
    assert list(run.losses())[: step + 1] == list(range(1, step + 2))


@pytest.mark.slow
def test_without_a_spare_the_snapshot_is_flushed_for_the_next_attempt(harness, train, warm, tmp_path) -> None:
    gate = harness.gate(8, attempt=1)
    shape = ("job.nodes=2", "job.ranks_per_node=1", "job.spare_nodes=0")
    run = train(*SETTINGS, *shape, "run.steps=30", "checkpoint.interval_steps=1000")
    first = harness.supervise()
    run.wait_at(gate, ranks=2)
    run.wait_for_snapshot(8)
    lost = next(beat for beat in run.heartbeats() if beat.workers[0].rank == 1)
    os.kill(lost.pid, signal.SIGKILL)
    wait_for(lambda: of_kind(run, ev.FlushOrdered), 60, run.describe, every_s=0.01)
    first.kill()
    first.wait()
    harness.supervise()
    run.wait_for_end()

    (failure,), flushed = of_kind(run, ev.Judged), of_kind(run, ev.CheckpointSeen)[0]
    assert flushed.flushed
    # The failure's step comes from a heartbeat, which can be several steps old.
    reached = row_of(run.directory.metrics_of(1, 1).read_bytes().splitlines()[-1])["step"]
    assert max(failure.step, reached) - 2 <= flushed.step <= reached
    assert resumes(run) == [(0, "", ""), (flushed.step, "disk", "")]
    told = run.events()
    assert len(fold_until(run, told.index(flushed)).failures) == 1, "the budget is not reset"
    assert "written to disk first" in alert_with(harness, "a new job")
    assert "written from a snapshot" in harness.ciuic("explain", run.id, "--lang", "en").stdout
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)


def fold_until(run, index: int):
    return fold(read_journal(run.directory)[0][: index + 1])


@pytest.mark.slow  # test_numerics.py rolls back to a checkpoint
def test_a_nan_before_the_first_checkpoint_starts_over_despite_snapshots(
    harness, train, tmp_path: Path
) -> None:
    poisoned = fault("poison", "RANK=1", tmp_path)
    run = train(*SETTINGS, poisoned, "run.steps=14", "checkpoint.interval_steps=1000", patch="faults")
    harness.supervise()
    run.wait_for_end()
    assert resumes(run)[:2] == [(0, "", ""), (0, "", "recovery.after_divergence")]
    assert "from the beginning; snapshots not used" in alert_with(harness, "restart in place")
    assert positions(run) == [(step * BATCH, (step + 1) * BATCH) for step in range(15) if step != 10]


def with_a_bug(harness, train):
    """Step 11 fails, and the checkpoint before it is that of step 8."""
    bug = (f'job.environment.BUG_AT="{BAD[1] - 1}"', 'job.environment.BUG_GENERATIONS="99"')
    settings = ("run.steps=14", "checkpoint.interval_steps=8", "checkpoint.background=false")
    run = train(*SETTINGS[1:], "checkpoint.memory_interval_steps=7", *bug, *settings, patch="buggy")
    harness.supervise()
    return run


@pytest.mark.slow
def test_an_error_that_repeats_stops_the_run_with_the_step_before_it_on_disk(harness, train) -> None:
    run = with_a_bug(harness, train)
    run.wait_for_end("failed")
    assert [tier for _, tier, _ in resumes(run)] == ["", "memory"]
    assert run.status()["newest_checkpoint"]["step"] == 10
    assert "newest checkpoint: step 10" in alert_with(harness, "Stopped because")


def test_frequent_saves_replace_snapshots_and_a_restart_knows_of_the_fault(harness, train) -> None:
    gate, later = harness.gate(14), harness.gate(17)
    rarely = ("checkpoint.memory_cpu_cores=0.0001", "checkpoint.background=false")
    run = train(*SETTINGS[1:], *rarely, "run.steps=100000", "checkpoint.interval_steps=3")
    harness.supervise()
    run.wait_at(gate, ranks=2)
    status = partial(harness.ciuic, "status", run.id, "--lang", "en")
    wait_for(lambda: "saves more often" in " ".join(status().stdout.split()), 60, lambda: status().stdout)
    gate.kill(rank=1)
    run.wait_at(later, ranks=2)
    assert resumes(run)[1:] == [(12, "disk", "")]
    assert "napshot" not in alert_with(harness, "Training resumed")
    assert not [text for text in harness.bot.texts() if "saves more often" in text]
    assert read_control(run.directory).faults == 1
