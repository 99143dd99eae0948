"""Programs that are not ours under the supervisor: a stock Trainer script, and a plain one that knows nothing of it."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from contract.config import load
from contract.journaling import _events as ev
from tests.contract.coded import Coded, refused
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(500)]
PROGRAMS = Path(__file__).parents[1] / "programs"
RECIPE = """
[run]
name = "any"
steps = {steps}
[job]
ranks_per_node = {ranks}
command = {command}
environment = {{ PYTHONPATH = "{path}" }}
[checkpoint]
foreign_glob = "{glob}"
[supervisor]
tick_s = 0.1
backoff_s = 0.1
[alerts.wecom]
base_url = "{url}"
"""


def start(harness, folder: Path, program: str, glob: str, *, ranks: int, steps: int):
    command = [sys.executable, str(PROGRAMS / program), str(folder / "out"), str(steps)]
    recipe = folder / "recipe.toml"
    recipe.write_text(
        RECIPE.format(
            steps=steps,
            ranks=ranks,
            command=json.dumps(command),
            path=PROGRAMS.parents[1],
            glob=f"{folder}/out/{glob}",
            url=harness.bot.url,
        )
    )
    return harness.create(recipe)


def seen(run) -> list[int]:
    return [item.step for item in run.events(ev.CheckpointSeen)]


@pytest.mark.slow  # two imports of transformers
def test_a_stock_trainer_script_is_seen_restarted_and_goes_on_from_its_own_checkpoint(
    harness, tmp_path
) -> None:
    pytest.importorskip("accelerate", reason="Trainer needs accelerate")
    run = start(harness, tmp_path, "hugging_face.py", "checkpoint-*/trainer_state.json", ranks=2, steps=1500)
    harness.fork_supervisor()
    wait_for(lambda: seen(run), seconds=200, what="a checkpoint of the Trainer's own")
    os.kill(run.workers()[0].pid, signal.SIGKILL)
    recovered = wait_for(lambda: run.events(ev.Recovered), seconds=200, what="the recovery")[0]
    resumed = run.events(ev.GenerationResumed)[-1]
    assert resumed.generation == 2
    assert resumed.step >= 10, "it went on from its checkpoint, and that was seen"
    assert recovered.step > resumed.step
    done = harness.ciuic("pause", run.id, "--lang", "en")
    codes = [json.loads(path.read_text()) for path in run.directory.attempt(1).exits.glob("g0002-*")]
    assert [worker["code"] for record in codes for worker in record["workers"]] == [75, 75]
    saved = max(int(path.parent.name.partition("-")[2]) for path in tmp_path.glob("out/checkpoint-*/trainer_state.json"))  # fmt: skip
    assert saved >= recovered.step
    assert f"newest checkpoint: step {saved}" in done.stdout
    harness.ciuic("resume", run.id)
    run.wait_for_end("completed", seconds=300)
    assert run.events(ev.GenerationResumed)[-1].step >= saved


@pytest.mark.slow  # test_unchanged.py and tests/resume/ supervise unchanged scripts
def test_a_plain_script_is_watched_by_its_processes_and_checkpoints(harness, tmp_path) -> None:
    run = start(harness, tmp_path, "plain.py", "model_*.pt", ranks=2, steps=200)
    harness.fork_supervisor()
    wait_for(lambda: seen(run), seconds=200, what="a checkpoint of the script's own")
    os.kill(run.workers()[1].pid, signal.SIGKILL)
    run.wait_for_end()
    assert [item.verdict for item in run.events(ev.Judged)] == ["crashed"]
    assert seen(run)[-1] > seen(run)[0]
    log = "".join(path.read_text() for path in run.directory.attempt(1).logs.iterdir())
    assert "begins at step 0" in log
    assert "g0002 r0 | begins at step" in log
    facts = run.status()
    assert facts["newest_checkpoint"]["step"] == 200


def paused(harness, run) -> str:
    """What a pause says of the run, which has its own words for it then."""
    wait_for(lambda: max((item.step for item in run.workers().values()), default=0) > 20, what="some steps")
    done = harness.ciuic("pause", run.id, "--lang", "en")
    return done.stdout


def test_a_program_that_listens_saves_when_paused_and_goes_on_from_there(harness, tmp_path) -> None:
    run = start(harness, tmp_path, "listening.py", "saved.*", ranks=1, steps=5000)
    harness.fork_supervisor()
    said = paused(harness, run)
    step = int(next((tmp_path / "out").glob("saved.*")).suffix[1:])
    assert f"newest checkpoint: step {step}" in said
    harness.ciuic("resume", run.id)
    wait_for(
        lambda: run.directory.attempt(2).logs.is_dir() and any(run.directory.attempt(2).logs.iterdir()),
        what="its log",
    )
    log = next(run.directory.attempt(2).logs.iterdir())
    wait_for(lambda: f"begins at step {step}" in log.read_text(), what="the step that it goes on from")
    harness.ciuic("cancel", run.id)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ('[job]\ncommand = ["x"]\n[checkpoint]\nforeign_step = "x"', Coded("config.regex_groups")),
        (
            '[job]\ncommand = ["x"]\n[checkpoint]\nfrom_run = "earlier"',
            Coded("config.from_run_needs_replicas"),
        ),
    ],
)
def test_rules_that_make_no_sense_are_refused(tmp_path, text, word) -> None:
    recipe = tmp_path / "r.toml"
    recipe.write_text(f"[run]\nsteps = 1\n{text}\n")
    with refused(word):
        load(recipe)
