"""`make submit FOLLOW=1` and the built-in trainer's progress line, in a pseudo-terminal."""

import os
import re
import subprocess

import pytest

from tests.end_to_end.conftest import RECIPE
from tests.end_to_end.small import small
from tests.terminal import CIUIC, Terminal

PROGRESS = r"step (\d+)/1000   loss \d\.\d{4}   [\d,]+ tokens/s   [\d.]+ \w+ left"


@pytest.mark.train
def test_the_trainer_shows_its_progress_and_saves_on_ctrl_c(corpus, tmp_path):
    settings = (*small(corpus, tmp_path), "run.steps=1000", "checkpoint.interval_steps=1000")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CIUIC_")}
    command = [CIUIC, "submit", "--follow", RECIPE, "--root=runs", *(f"--set={item}" for item in settings)]
    with Terminal(*command, env=environment, cwd=tmp_path) as shell:
        first = int(shell.expect(rf"\n{PROGRESS}\Z", 200)[1])
        shell.expect(rf"\n(?!step {first}/){PROGRESS}\Z")
        assert len(re.findall(PROGRESS, shell.screen())) == 1
        (log,) = tmp_path.glob("runs/*/attempts/*/logs/0.log")
        with log.open("a") as file:
            for line in (
                "Traceback (most recent call last):",
                '  File "step.py"',
                "    wait()",
                "Error: shown",
            ):
                file.write(f"2026-01-01T00:00:00.000Z g0001 r0 | {line}\n")
        shell.expect("Error: shown")
        assert not re.search(r"Traceback|step\.py|wait\(\)", shell.screen())
        shell.ctrl_c()
        assert shell.exit_code() == 130
        assert int(shell.expect(r"paused.*newest checkpoint: step (\d+)")[1]) > first


@pytest.mark.parametrize(
    ("setting", "follows"), [("FOLLOW=1", True), ("FOLLOW=0", False), ("FOLLOW=", False)]
)
def test_make_passes_follow_on(setting, follows):
    command = ["make", "-n", "-C", RECIPE.parents[1], "submit", "CONFIG=a.toml", setting]
    assert ('submit --follow "a.toml"' in subprocess.check_output(command, text=True)) == follows
