"""Programs that are not ours under the supervisor: a stock Trainer script, and a plain one that knows nothing of it."""

import json
import sys
from pathlib import Path

import pytest

from ciuic.config import load
from ciuic.formats.journal import events as ev
from tests.messages.coded import Coded, refused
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
resume = "self"
[monitor]
beat_s = 0.2
hang_floor_s = 300
[supervisor]
tick_s = 0.1
backoff_s = 0.1
[alerts.wecom]
base_url = "{url}"
"""


def start(harness, folder: Path, program: str, glob: str, *, ranks: int, steps: int):
    harness.add(program, program)
    command = [sys.executable, str(harness.project / program), str(folder / "out"), str(steps)]
    recipe = folder / "recipe.toml"
    recipe.write_text(
        RECIPE.format(
            steps=steps,
            ranks=ranks,
            command=json.dumps(command),
            path=f"{PROGRAMS.parents[1]}:{harness.project}",
            glob=f"{folder}/out/{glob}",
            url=harness.bot.url,
        )
    )
    return harness.create(recipe)


def seen(run) -> list[int]:
    return [item.step for item in run.events(ev.CheckpointSeen)]


@pytest.mark.slow  # three imports of transformers
@pytest.mark.timeout(900)
def test_a_stock_trainer_script_is_seen_restarted_and_goes_on_from_its_own_checkpoint(
    harness, tmp_path
) -> None:
    pytest.importorskip("accelerate", reason="Trainer needs accelerate")
    fault, later = harness.gate(12), harness.gate(22)
    run = start(harness, tmp_path, "hugging_face.py", "checkpoint-*/trainer_state.json", ranks=2, steps=50)
    harness.supervise()
    wait_for(lambda: seen(run), seconds=200, what="a checkpoint of the Trainer's own")
    run.wait_at(fault, ranks=2)
    fault.kill(rank=0)
    recovered = wait_for(lambda: run.events(ev.Recovered), seconds=200, what="the recovery")[0]
    resumed = run.events(ev.GenerationResumed)[-1]
    assert resumed.generation == 2
    assert resumed.step >= 10, "it went on from its checkpoint, and that was seen"
    assert recovered.step > resumed.step
    run.wait_at(later, ranks=2)
    said = run.pause_at(later)
    codes = [json.loads(path.read_text()) for path in run.directory.attempt(1).exits.glob("g0002-*")]
    assert [worker["code"] for record in codes for worker in record["workers"]] == [75, 75]
    saved = max(int(path.parent.name.partition("-")[2]) for path in tmp_path.glob("out/checkpoint-*/trainer_state.json"))  # fmt: skip
    assert saved >= recovered.step
    assert f"newest checkpoint: step {saved}" in said
    harness.ciuic("resume", run.id)
    run.wait_for_end("completed", seconds=300)
    assert run.events(ev.GenerationResumed)[-1].step >= saved


@pytest.mark.slow  # test_unchanged.py and tests/ciuic_hook/resume/ supervise unchanged scripts
def test_a_plain_script_is_watched_by_its_processes_and_checkpoints(harness, tmp_path) -> None:
    gate = harness.gate(22)
    run = start(harness, tmp_path, "plain.py", "model_*.pt", ranks=2, steps=40)
    harness.supervise()
    wait_for(lambda: seen(run), seconds=200, what="a checkpoint of the script's own")
    gate.wait(ranks=2)
    gate.kill(rank=1)
    run.wait_for_end()
    assert [item.verdict for item in run.events(ev.Judged)] == ["crashed"]
    assert seen(run)[-1] > seen(run)[0]
    log = "".join(path.read_text() for path in run.directory.attempt(1).logs.glob("*.log"))
    assert "begins at step 0" in log
    assert "g0002 r0 | begins at step" in log
    facts = run.status()
    assert facts["newest_checkpoint"]["step"] == 40


def test_a_program_that_listens_saves_when_paused_and_goes_on_from_there(harness, tmp_path) -> None:
    gate = harness.gate(3)
    run = start(harness, tmp_path, "listening.py", "saved.*", ranks=1, steps=5)
    harness.supervise()
    run.wait_at(gate)
    assert "newest checkpoint: step 3" in run.pause_at(gate)
    assert [path.name for path in (tmp_path / "out").glob("saved.*")] == ["saved.3"]
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert "begins at step 3" in next(run.directory.attempt(2).logs.glob("*.log")).read_text()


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
