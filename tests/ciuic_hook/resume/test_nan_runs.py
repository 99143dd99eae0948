"""Programs that meet NaN, under real agents and a real supervisor."""

import json
import math
import os
import re
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from tests.waiting import wait_for

PROGRAMS = Path(__file__).parents[2] / "programs"
RECIPE = """
job = {{command = {command}, workdir = "project", launch = "{mode}"}}
supervisor = {{tick_s = 0.1, backoff_s = 0.1}}
alerts.wecom.base_url = "{url}"
monitor.beat_s = 0.1
{settings}
"""
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2")
NUMBERED = 'checkpoint = {foreign_glob = "step-*.json", resume = "self"}'
IN_PLACE = 'checkpoint = {foreign_glob = "last.*", resume = "self"}'
SELF = 'checkpoint.resume = "self"'
ALERT = 'numerics.on_nan = "alert"'
SHOWN = r"loss: (\S+ )?NaN"
slow = pytest.mark.slow


class Run:
    def __init__(self, harness, folder, command, settings, files=None):
        self.harness, self.project = harness, harness.project
        for name, content in (files or {}).items():
            (self.project / name).parent.mkdir(parents=True, exist_ok=True)
            (self.project / name).write_text(content)
        text = RECIPE.format(
            command=json.dumps(list(map(str, command))),
            mode="node" if TORCHRUN[1] in command else "rank",
            settings="\n".join(settings),
            url=harness.bot.url,
        )
        (folder / "recipe.toml").write_text(text)
        self.run = harness.create(folder / "recipe.toml")
        harness.supervise()

    def ends(self, state):
        wait_for(lambda: self.run.history().state.final, seconds=200, what="the end of the run")
        print(*self.alerts, sep="\n\n")  # shown if the test fails
        assert self.run.history().state == state
        return self.run.history()

    @property
    def starts(self):
        return [int(word) for word in (self.project / "starts").read_text().split()]

    @property
    def alerts(self):
        return [item.text["en"] for item in self.run.events(ev.AlertQueued)]

    def kept(self, name):
        return list(self.run.directory.path.glob(f"protected/kept/*/*/{name}"))

    def show(self, command, *options):
        return " ".join(self.harness.ciuic(command, self.run.id, *options, check=False).stdout.split())

    def after_clean_up(self, name, count):
        wait_for(lambda: len(self.kept(name)) == count, what="the clean-up")
        return self.kept(name)


@pytest.fixture
def logging(harness, tmp_path):
    def start(arguments, *settings):
        return Run(harness, tmp_path, [sys.executable, PROGRAMS / "nan_log.py", *arguments.split()], settings)

    return start


@pytest.fixture
def training(harness, tmp_path):
    def start(arguments, *settings):
        words, python = arguments.split(), sys.executable
        if "old" in words:
            python = os.environ.get("CIUIC_OLD_PYTHON") or pytest.skip("CIUIC_OLD_PYTHON is not set")
        launcher = TORCHRUN if "ranks" in words else ()
        return Run(harness, tmp_path, [python, *launcher, PROGRAMS / "nan_torch.py", *words], settings)

    return start


def is_finite(path):
    import torch

    return all(bool(value.isfinite().all()) for value in torch.load(path)[1].values())


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("arguments", "settings", "name"),
    [
        ("trainer", "", "checkpoint-10"),
        pytest.param("trainer ranks", "", "checkpoint-10", marks=slow),
        pytest.param("trainer old", "", "checkpoint-10", marks=slow),
        pytest.param("lightning ranks", "", "*step=10.ckpt", marks=slow),
        pytest.param("trainer zero2 ranks", "", "checkpoint-10", marks=slow),
        pytest.param("lightning", "", "*step=10.ckpt", marks=slow),
        pytest.param("engine zero2 ranks", SELF, "last", marks=slow),
        pytest.param("engine zero3 ranks", SELF, "last", marks=slow),
        pytest.param("loop", IN_PLACE, "last.pt", marks=slow),
        pytest.param("loop sgd", IN_PLACE, "last.pt", marks=slow),
    ],
)
def test_nan_that_recurs_fails_the_run_and_names_its_step_and_the_kept_checkpoint(
    training, arguments, settings, name
):
    run = training(arguments, settings)
    reason = run.ends("failed").reason
    assert run.starts == [0, 10]
    kept = min(run.kept(name))  # the oldest
    assert name != "last.pt" or is_finite(kept)
    for text in (run.alerts[-1], reason):
        assert "came back at step 13" in text
        assert str(kept.parent) in text.partition("the last finite checkpoint")[2]
    assert not run.run.events(ev.ColdRestart) or arguments not in {"trainer", "trainer ranks", "loop"}
    assert not any(item.nodes for item in run.run.events(ev.Judged))
    assert sum("The program goes on" in text for text in run.alerts) <= 1  # unless it ends first
    ends = [int(path.read_text()) for path in run.project.glob("ended-*")]
    assert ends == ends[:1] * (2 if "ranks" in arguments else 1)
    assert (ends[0] < 20) == arguments.startswith(("trainer", "lightning"))


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("arguments", "settings"),
    [("trainer", ""), ("lightning", ""), ("engine zero2 ranks", SELF), ("loop", IN_PLACE)],
)
def test_a_run_that_ended_in_nan_is_resumed_from_its_last_finite_checkpoint(training, arguments, settings):
    run = training(arguments, settings)
    run.ends("failed")
    (run.project / "fixed").touch()
    run.harness.ciuic("resume", run.run.id)
    wait_for(lambda: len(run.starts) == 3, seconds=200, what="the third start")
    assert "NaN" not in run.ends("completed").reason
    assert run.starts == [0, 10, 10]
    assert (run.project / "ended-0").read_text() == "30"


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("arguments", "settings"), [("trainer zero2 ranks once", ""), ("loop silent once", IN_PLACE)]
)
def test_nan_that_does_not_recur_costs_one_restart(training, arguments, settings):
    run = training(arguments, settings)
    run.ends("completed")
    assert run.starts == [0, 10]
    assert any("weights of rank" in text for text in run.alerts)
    run.after_clean_up("*", 0)


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("arguments", "settings"), [("trainer masked", ""), ("loop masked", IN_PLACE)])
def test_a_masked_batch_is_only_a_warning(training, arguments, settings):
    run = training(arguments, settings)
    run.ends("completed")
    assert run.starts == [0]
    (warning,) = [text for text in run.alerts if "step 13" in text]
    assert "the weights are finite" in warning
    run.after_clean_up("*", 0)


@slow
@pytest.mark.timeout(900)
def test_with_alerts_only_the_run_goes_on_and_keeps_its_last_finite_checkpoint(training):
    run = training("trainer", ALERT)
    assert "NaN or Inf at step 13" in run.ends("completed").reason
    assert run.starts == [0]
    assert [path.name for path in run.after_clean_up("checkpoint-*", 1)] == ["checkpoint-10"]
    for text in (run.alerts[-1], run.show("checkpoints")):
        assert f"the last finite checkpoint is {run.kept('checkpoint-10')[0]} " in text
    assert re.search(SHOWN, run.show("status"))


@slow
@pytest.mark.timeout(900)
def test_stop_ends_the_run_at_the_first_nan(training):
    run = training("loop", IN_PLACE, 'numerics.on_nan = "stop"')
    assert "step 13" in run.ends("failed").reason
    assert run.starts == [0]
    assert is_finite(run.project / "last.pt")


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        ("--format bar", [NUMBERED]),
        pytest.param("--format trainer", [NUMBERED], marks=slow),
        pytest.param("--steps 300", [NUMBERED], marks=slow),
        pytest.param(
            "--name last.json",
            [IN_PLACE, r"monitor.log_pattern = 'iter (?P<step>\d+): loss (?P<loss>[\d.]+)'"],
            marks=slow,
        ),
    ],
)
def test_a_program_that_only_logs_nan_fails_at_its_end_and_keeps_a_rotated_checkpoint(
    logging, arguments, settings
):
    run = logging(arguments, *settings)
    assert "NaN or Inf at step 18" in run.ends("failed").reason
    assert run.starts == ([0, 15] if "--steps" in arguments else [0])  # no restart follows the program's end
    assert "--steps" not in arguments or (run.project / "step-300.json").exists()
    (kept,) = run.kept("step-15.json") or [path for path in run.kept("last.json") if "15" in path.read_text()]
    assert json.loads(kept.read_text()) == {"step": 15, "weight": 1.0}
    assert str(kept) in run.alerts[-1]
    assert str(kept) in run.show("checkpoints")
    assert re.search(SHOWN, run.show("status")) or "300" in arguments  # an unknown format gives no curve
    assert "300" not in arguments or any("later checkpoints" in text for text in run.alerts)


@slow
def test_a_resumed_run_does_not_see_the_checkpoints_after_the_nan(logging):
    run = logging("--once", NUMBERED, 'numerics.on_nan = "stop"')
    run.ends("failed")
    run.harness.ciuic("resume", run.run.id)
    wait_for(lambda: len(run.starts) == 2, what="the second start")
    run.ends("completed")
    assert run.starts == [0, 15]
    assert math.isfinite(json.loads((run.project / "step-40.json").read_text())["weight"])


@slow
def test_a_logged_loss_that_recovers_is_only_a_warning(logging):
    run = logging("--masked --nan 18 19 20 21", NUMBERED)
    run.ends("completed")
    assert run.starts == [0]
    assert any("step 18" in text for text in run.alerts)
    run.after_clean_up("*", 0)


@slow
@pytest.mark.timeout(900)
def test_a_program_that_cannot_resume_runs_to_its_end_and_fails(training):
    run = training("loop")
    assert "its last training diverged" in run.ends("failed").reason
    assert (run.starts, (run.project / "ended-0").read_text()) == ([0], "30")
    assert "stopped: NaN" in run.alerts[-1]
