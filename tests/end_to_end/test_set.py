"""`ciuic set` on two real ranks: the same step on both, over a crash, and what it refuses."""

import json
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal.events import GenerationResumed, HotSet
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.metrics import row_of
from tests.end_to_end.conftest import hit
from tests.supervisor.schemas import check
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]

SETTINGS = (
    "run.steps=1000",
    "checkpoint.interval_steps=1000",
    "data.evaluate_interval_steps=0",
    'schedule={kind="constant"}',
)


HOT = {"lr_factor": 0.5, "optimizer.gradient_clipping": 0.01, "log_level": "info"}  # info: rank 1 tells too


def rows(run, generation: int) -> list[dict]:
    path = run.directory.metrics_of(1, generation)
    return [row for line in path.read_bytes().split(b"\n") if (row := row_of(line)) is not None]


def taken_over(harness, run) -> list[tuple[str, str, int]]:
    """(generation, rank, first step) of every line that says so."""
    found = harness.ciuic("logs", run.id, "--grep", r"from step \d+ on").stdout.splitlines()
    words = [line.split() for line in found]
    return [(line[1], line[2], int(line[line.index("step") + 1])) for line in words]


def profiled(harness, run) -> None:
    """A profile on demand, on both ranks, in the table, the story and the report."""
    done = harness.ciuic("profile", run.id, "--steps", "2", "--ranks", "0,1", "--json")
    [found] = check("profile", done.stdout)["profiles"]
    assert [item["rank"] for item in found["ranks"]] == [0, 1]
    for item in found["ranks"]:
        assert item["steps"] == 2
        assert item["timing"]["covered"] >= 0.95
        assert Path(item["trace"]).exists()
    assert len({item["first_step"] for item in found["ranks"]}) == 1, "both ranks profile the same steps"
    shown = harness.ciuic("profile", run.id, "--show").stdout
    assert "did not overlap with computation" in shown
    assert found["path"] in harness.ciuic("explain", run.id).stdout
    told = check("report", harness.ciuic("report", run.id, "--json").stdout)
    assert [item["path"] for item in told["profiles"]] == [found["path"]]


@pytest.mark.slow
def test_our_trainer_started_as_a_command_gets_what_it_reports(harness, train) -> None:
    command = json.dumps([sys.executable, "-P", "-m", "ciuic.trainer"])
    run = train(*SETTINGS, f"job.command={command}", 'checkpoint.without_resume="stop"')
    harness.supervise()
    wait_for(lambda: run.directory.metrics_of(1, 1).exists() and len(rows(run, 1)) >= 2, 120, "two steps")
    profiled(harness, run)
    status = check("status", harness.ciuic("status", run.id, "--json").stdout)
    reported = ["full_progress", "resume_record", "save_on_request", "live_settings", "profiles"]
    assert (status["capabilities"], status["resume"]) == (reported, "self")


def test_all_ranks_take_it_over_at_one_step_and_a_restart_keeps_it(harness, train) -> None:
    run = train(*SETTINGS, patch="paced")  # a profile needs steps while its command waits
    harness.supervise()
    wait_for(lambda: run.directory.metrics_of(1, 1).exists() and len(rows(run, 1)) >= 2, 120, "two steps")
    refused = harness.ciuic("set", run.id, "data.path=/elsewhere", check=False)
    assert refused.returncode == 1
    assert "between two jobs" in refused.stderr
    done = harness.ciuic(
        "set",
        run.id,
        "lr_factor=0.5",
        "optimizer.gradient_clipping=0.01",
        "log_level=info",
        "checkpoint=now",
    )
    assert "next step boundary" in done.stdout
    assert [body.values for body in run.events(HotSet)] == [HOT]
    wait_for(lambda: any(row["lr"] < rows(run, 1)[0]["lr"] for row in rows(run, 1)), 60, "the smaller rate")
    wait_for(lambda: list(run.directory.checkpoints.glob("*/MANIFEST.json")), 60, "the save")
    profiled(harness, run)
    hit(run.directory, 1, lambda found: found.step >= 8)
    wait_for(lambda: run.directory.metrics_of(1, 2).exists() and len(rows(run, 2)) >= 2, 90, run.describe)
    wait_for(lambda: len(taken_over(harness, run)) >= 4, 20, "the words of both ranks")

    first, full = rows(run, 1), rows(run, 1)[0]["lr"]
    began = next(row["step"] for row in first if row["lr"] != full)
    assert [row["lr"] for row in first] == [full if row["step"] < began else full / 2 for row in first]
    assert all(row["lr"] == full / 2 for row in rows(run, 2)), "the restart keeps it from its first step on"
    resumed = [body.step for body in run.events(GenerationResumed)]
    assert sorted(taken_over(harness, run)) == [
        ("g0001", "r0", began),
        ("g0001", "r1", began),
        ("g0002", "r0", resumed[1] + 1),
        ("g0002", "r1", resumed[1] + 1),
    ]
    control = read_control(run.directory)
    assert control is not None
    assert control.hot["lr_factor"] == 0.5
    facts = json.loads(harness.ciuic("status", run.id, "--json").stdout)
    assert facts["hot"] == HOT
    assert "lr_factor=0.5" in harness.ciuic("explain", run.id).stdout
