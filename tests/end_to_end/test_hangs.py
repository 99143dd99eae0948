"""Hangs of the real trainer under a real supervisor: who is to blame, and what torch's flight recorder adds."""

import re

import pytest

from ciuic.formats.journal.events import EvidenceKept, Judged
from ciuic.formats.protocol.evidence import read_evidence

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]

SETTINGS = (
    "run.steps=30",
    "checkpoint.interval_steps=4",
    "data.evaluate_interval_steps=0",
    "supervisor.in_place_limit=20",
    "monitor.hang_floor_s=3.0",
)


@pytest.mark.alone  # the evidence has three seconds, in which its collector must also start
def test_a_sleeping_loader_and_a_missing_all_reduce_are_told_apart(harness, train) -> None:
    run = train(*SETTINGS, patch="disagreeing")
    harness.supervise()
    run.wait_for_end()
    assert list(run.losses()) == list(range(1, 31))

    asleep, disagreed = run.events(Judged)
    assert (asleep.verdict, asleep.cause, asleep.suspects, asleep.limits["phase"]) == (
        "hung", "hang", (1,), "data",
    )  # fmt: skip
    assert (disagreed.verdict, disagreed.cause, disagreed.limits["phase"]) == ("hung", "hang", "optimizer")
    assert set(disagreed.suspects) == {0, 1}, "no step and no phase tells who left it out"

    first, second = run.events(EvidenceKept)
    assert "rank 1 in read_samples (disagreeing.py:" in first.digest["en"]
    assert "rank 0 in all_reduce" in first.digest["en"]
    assert ": entered by rank 0, not by rank 1" in first.digest["en"].splitlines()[1]
    # The recorder does tell: the numbers at the end of the step were brought by rank 0 alone.
    left_out = re.match(r"all_reduce (\d+)→\1 #", second.digest["en"].splitlines()[1])
    assert left_out, second.digest
    assert int(left_out[1]) > 4, "the one before a step has four numbers"
    assert "entered by rank 0, not by rank 1" in second.digest["en"]
    assert [(item.suspects, item.phase) for item in (first, second)] == [((1,), "data"), ((1,), "collective")]
    told = run.status()["attempts"][0]["generations"][:2]
    assert [(item["suspects"], item["phase"]) for item in told] == [([1], "data"), ([1], "collective")]
    assert "suspected: rank 1, phase collective" in harness.ciuic("explain", run.id, "--lang", "en").stdout
    found = read_evidence(run.directory.attempt(1).evidence(2), "0")
    assert found is not None
    assert all(worker.collectives and worker.source == "py-spy" for worker in found.workers), found
