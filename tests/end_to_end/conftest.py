"""The built-in trainer under the harness, and faults for the tests in which it has to run freely."""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat, read_beat
from ciuic_progress import ProgressRecord
from tests.end_to_end.small import SMALL, injected
from tests.waiting import wait_for

CIUIC = (sys.executable, "-P", "-m", "ciuic")
RECIPE = Path(__file__).resolve().parents[2] / "configs" / "tiny-local.toml"


def beats(run: RunDir) -> list[Heartbeat]:
    control = read_control(run)
    if control is None:
        return []
    found = [read_beat(path) for path in run.attempt(control.attempt).beats.glob("*")]
    return [beat for beat in found if beat and (beat.attempt, beat.generation) == control.at]


def worker(run: RunDir, rank: int) -> WorkerHeartbeat | None:
    """The rank of the newest generation; None before it lives or after it died.

    Step and phase are its page's: between two beats a fast machine does several steps.
    """
    for beat in beats(run):
        for item in beat.workers:
            if item.rank == rank and item.exit_code is None and item.pid:
                pages = page_directory(run, beat.attempt, beat.generation)
                with (
                    suppress(FileNotFoundError),
                    closing(ProgressRecord(pages / f"{beat.node}-{item.local_rank}")) as page,
                ):
                    now = page.read()
                    return replace(item, step=now.step, phase=now.phase)
    return None


def wait_for_worker(
    run: RunDir, rank: int, condition: Callable[[WorkerHeartbeat], bool], seconds: float = 90
) -> WorkerHeartbeat:
    def look() -> WorkerHeartbeat | None:
        found = worker(run, rank)
        return found if found and condition(found) else None

    return wait_for(look, seconds, lambda: f"rank {rank}: {worker(run, rank)}", every_s=0.02)  # type: ignore[return-value]


def hit(
    run: RunDir, rank: int, condition: Callable[[WorkerHeartbeat], bool], number: int = signal.SIGKILL
) -> WorkerHeartbeat:
    """Signal a rank once the condition holds."""
    found = wait_for_worker(run, rank, condition)
    os.kill(found.pid, number)
    return found


@pytest.fixture
def train(harness, corpus):
    """Submits the small built-in trainer with gates. `patch` names a module of this folder for it to import."""

    def submit(*settings: str, patch=""):
        harness.add("gate_trainer.py", "gate_trainer.py")
        modules = injected(", ".join(filter(None, ["gate_trainer", patch])), harness.folder, harness.project)
        return harness.submit(
            RECIPE, *SMALL, f"data.path={corpus}", "alerts.wecom.language=zh", modules, *settings
        )

    return submit
