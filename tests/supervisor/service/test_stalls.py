"""Real processes that pause under a real supervisor: healthy stalls are waited for, and deadlocks are recovered."""

import json
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from tests.waiting import wait_for

PROGRAM = Path(__file__).with_name("pausing.py")


def submit(harness, arguments: str, *settings: str):
    recipe = harness.root.path.parent / "pausing.toml"
    recipe.write_text(
        f"""
        run.name = "{arguments.replace(" ", "-")}"
        job.command = {json.dumps([sys.executable, "-P", str(PROGRAM), *arguments.split()])}
        job.ranks_per_node = {2 if arguments.startswith("torch-") else 1}
        job.warm = false
        checkpoint.resume = "self"
        alerts.wecom.base_url = "{harness.bot.url}"
        """
    )
    return harness.create(recipe, *settings)


def failures(run) -> list[ev.Judged]:
    return [body for body in run.events(ev.Judged) if not isinstance(body, ev.Noticed)]


def test_a_stall_is_shown_and_survived_and_a_deadlock_is_restarted(harness) -> None:
    quick = (
        "monitor.beat_s=0.2",
        "supervisor.tick_s=0.2",
        "monitor.hang_floor_s=1.0",
        "monitor.hang_factor=2.0",
    )
    held = submit(harness, "held forward 0 8", *quick, "monitor.hang_grace_s=200.0")
    deadlocked = submit(harness, "deadlock forward 0 8", *quick, "monitor.hang_grace_s=2.0")
    first = harness.supervise()
    wait_for(
        lambda: held.history().open_stall and held.history().open_stall.seen.step == 8,
        seconds=60,
        what="the stall",
    )
    order = held.history().open_stall.dump_order
    wait_for(lambda: order in held.history().dumps, seconds=60, what="its stacks")
    first.kill()
    first.wait()

    facts = held.status()
    assert (facts["state"], facts["trouble"]) == ("running", "stalled")
    assert (facts["stall"]["phase"], facts["stall"]["setting"]) == ("forward", "monitor.hang_grace_s")
    assert Path(facts["stall"]["evidence"]).is_dir()
    assert "◆ Stalled" in harness.ciuic("status", held.id, "--lang", "en").stdout
    assert "Now: stalled" in harness.ciuic("explain", held.id, "--lang", "en").stdout

    harness.supervise()
    wait_for(lambda: len(held.events(ev.SupervisorStarted)) == 2, seconds=60, what="the next supervisor")
    (held.directory.path / "continue").touch()
    ended = held.wait_for_end()
    assert not failures(held)
    assert [stall.over is not None for stall in ended.stalls if stall.seen.step == 8] == [True]
    assert ended.longest_stalls["forward"] > 1
    deadlocked.wait_for_end()
    assert "monitor.hang_grace_s" in failures(deadlocked)[0].reason


HEALTHY = (
    "sleep forward 12 8",
    "sleep forward 200 8",
    "sleep forward 15 8 12 16 20",
    "sleep data 40 8 12 16",
    "sleep save 10 8",
    "sleep save 100 8 12",
    "sleep evaluate 60 8 12",
    "sleep compile 100 8",
    "read data 100 8",
    "read forward 170 8",
    "compile forward 30 8 12",
    "compile forward 170 8",
    "torch-sleep forward 100 8",
    "torch-sleep evaluate 45 8 12",
)
PROVED = ("torch-mismatch forward 0 8", "torch-crossed forward 0 8")
UNPROVED = ("deadlock forward 0 8", "torch-deadlock forward 0 8")


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_with_default_limits_no_healthy_stall_is_killed_and_every_deadlock_is_recovered(harness) -> None:
    harness.supervise()
    runs = {case: submit(harness, case) for case in (*UNPROVED, *PROVED, *HEALTHY)}
    for run in runs.values():
        wait_for(lambda run=run: run.history().state.final, seconds=900, what=f"the end of {run.id}")
    for case, run in runs.items():
        stalls = [(stall.seen.step, stall.seen.limits["limit_s"]) for stall in run.history().stalls]
        print(case, stalls, [(round(item.detected_s, 1), item.reason) for item in failures(run)])
    assert {case: run.history().state for case, run in runs.items()} == dict.fromkeys(runs, "completed")
    assert [case for case in HEALTHY if failures(runs[case])] == []
    assert len(runs["sleep forward 15 8 12 16 20"].history().stalls) == 1, "the first one is learned"
    for case in (*PROVED, *UNPROVED):
        (hang,) = failures(runs[case])
        assert (hang.verdict, bool(hang.limits.get("mismatch"))) == ("hung", case in PROVED)
        assert hang.limits.get("setting") == (None if case in PROVED else "monitor.step_s")
