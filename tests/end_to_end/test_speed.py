"""Unchanged programs with a known cause of slowness get the right verdict, and train as they do without ciuic."""

import sys

import pytest

from ciuic.formats.journal.events import Noticed, NoticeOver
from ciuic.formats.protocol.speed import Details
from ciuic.messages import code_of
from tests.harness.harness import TORCHRUN
from tests.matrix import cases

pytestmark = pytest.mark.train
KINDS = ("plain", "bare", "keep", "accelerate", "deepspeed", "trainer", "lightning")
# The faults are far larger than the delays of a busy machine.
FAULTS = {
    "device=6@1": ("compute", [1]),
    "data=0.4@1": ("data", [1]),
    "data=0.6": ("data", []),
    "save=6": ("saves", []),
    "evaluate=250": ("evaluation", []),
}


def command(*words):
    return (sys.executable, *TORCHRUN, "train.py", *words)


@pytest.mark.parametrize(
    ("kind", "fault"),
    cases([(kind, fault) for kind in KINDS for fault in FAULTS], default=[("plain", "data=0.4@1")]),
)
def test_the_verdict_outlasts_the_run(harness, kind, fault):
    harness.add("slow_loop.py")
    run = harness.run(*command(kind, fault, "steps=24"))
    harness.supervise()
    run.wait_for_end()
    status = run.status()
    speed = status["speed"]
    assert (speed["limited_by"], speed["slow_ranks"]) == FAULTS[fault], speed
    assert speed["tokens_per_s"] == pytest.approx(2 * 4 * 32 / speed["step_s"], rel=0.1)
    assert all(
        it["phases"]["backward"] > 0.04 > it["phases"]["forward"] / 20 > 0.001 for it in speed["ranks"]
    )
    assert status["target_step"] == (24 if kind in {"keep", "trainer", "lightning"} else None)
    assert speed["reason"] in harness.ciuic("status", run.id).stdout
    assert "Code: no difference" in harness.ciuic("explain", run.id, "--compare", run.id, "--lang=en").stdout
    control = harness.control(*command(kind, "steps=24"))
    assert (harness.project / "weights.txt").read_text() == (control / "weights.txt").read_text()


@pytest.mark.slow
def test_zero_3_is_timed_and_ends_without_a_note_after_its_process_group_is_gone(harness):
    harness.add("slow_loop.py")
    run = harness.run(*command("deepspeed", "zero=3", "data=0.4@1", "steps=12"))
    harness.supervise()
    run.wait_for_end()
    speed = run.status()["speed"]
    assert (speed["limited_by"], speed["slow_ranks"]) == ("data", [1]), speed
    assert " is off" not in run.log()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["reentrant", "manual"])
def test_waiting_in_checkpointing_or_for_a_handle_is_not_taken_for_computing(harness, way):
    harness.add("slow_loop.py")
    run = harness.run(*command("plain", f"{way}=1", "device=6@1", "steps=12"))
    harness.supervise()
    run.wait_for_end()
    speed = run.status()["speed"]
    fast, slow = (it["phases"] for it in speed["ranks"])
    assert (speed["limited_by"], speed["slow_ranks"]) == ("compute", [1]), speed
    assert fast["wait"] > slow["backward"] > 3 * fast["backward"], speed


@pytest.mark.slow
def test_a_teachers_pass_is_no_evaluation_and_hides_no_wait_for_data(harness):
    harness.add("slow_loop.py")
    run = harness.run(*command("bare", "teacher=1", "data=0.4@1", "steps=12"))
    harness.supervise()
    run.wait_for_end()
    speed = run.status()["speed"]
    assert (speed["limited_by"], speed["slow_ranks"]) == ("data", [1]), speed
    assert [it["phases"]["evaluate"] for it in speed["ranks"]] == [0, 0]


@pytest.mark.slow
def test_a_plain_loop_that_slows_down_twice_alerts_twice_with_rank_and_phase(harness):
    harness.add("slow_loop.py")
    run = harness.run(
        *command("plain", "later=1", "data=0.3@1", "steps=90000"), settings=["monitor.slow_s=10"]
    )
    harness.supervise()
    run.wait(
        lambda: any(Details.of(it.details).total_s > 65 for it in run.workers().values()), "a usual pace"
    )
    for count in (1, 2):
        assert len(run.events(Noticed)) == count - 1
        (harness.project / "slow").touch()
        noticed = run.wait(lambda count=count: run.events(Noticed)[count - 1 :], "the alert")[0]
        assert (noticed.suspects, noticed.limits["phase"]) == ((1,), "data")
        (harness.project / "slow").unlink()
        over = run.wait(lambda count=count: run.events(NoticeOver)[count - 1 :], "the all-clear")[0]
        assert code_of(over.reason) == "policy.fast_again"
    (harness.project / "stop").touch()
    run.wait_for_end()
