"""A disk that fills up under a running job: people learn the cause, training goes on, and the end is reached."""

import os
import re

import pytest

from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.journal.events import SaveFailed
from tests.disks import small_disk
from tests.end_to_end.conftest import wait_for_worker
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.train,
    pytest.mark.timeout(400),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
]


@pytest.mark.slow  # test_saving.py and test_fault_matrix.py fill a real disk too
def test_a_full_disk_is_told_with_its_cause_and_its_end(harness, train) -> None:
    run = train(
        "run.steps=100000", "checkpoint.interval_steps=10", "data.evaluate_interval_steps=0", patch="paced"
    )
    harness.supervise()

    def newest() -> int:
        return next(
            (found.step for d in directories(run.directory) if (found := examine(d, deep=False)).valid), 0
        )

    wait_for(newest, 120, run.describe)
    with small_disk(run.directory.checkpoints, 32):
        ballast = run.directory.checkpoints / "ballast"
        with ballast.open("wb", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(1 << 20))
            except OSError:
                pass

        def told(words: str) -> bool:
            return any(words in text for text in harness.bot.texts())

        wait_for(lambda: told("检查点无法写入：磁盘已满"), 120, run.describe)
        failed = next(body for body in run.events(SaveFailed))
        assert failed.cause == "disk-full"
        told_of = run.status()
        assert "No space left on device" in told_of["save_problem"]
        at = newest()
        wait_for_worker(run.directory, 0, lambda found: found.step > told_of["step"] + 12)
        assert newest() == at, "the one before stays valid"
        ballast.unlink()
        wait_for(lambda: told("检查点恢复正常"), 120, run.describe)
        assert newest() > at
        assert run.status()["save_problem"] is None
        assert len([text for text in harness.bot.texts() if "无法写入" in text]) == 1
        rows = harness.ciuic("checkpoints", run.id, "--lang", "en").stdout
        assert re.search(r"\d kB", rows)
        harness.ciuic("cancel", run.id)
