"""Families of messages by class, and the guesses that only `ciuic diagnose` makes."""

import io
import tomllib
from pathlib import Path

import pytest

from ciuic.supervisor.diagnose.catalogue import Tier, load
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.run import diagnose

FAMILIES = tomllib.loads((Path(__file__).parent / "families.toml").read_text(encoding="utf-8"))
GUESSED = [log for logs in FAMILIES["guessed"].values() for log in logs]


def diagnosed(log):
    return diagnose(["-"], io.BytesIO(f"{log}\n".encode())).diagnosis


def live(log):
    return diagnose_lines(tuple(log.split("\n")))


@pytest.mark.parametrize("cause", FAMILIES["known"])
def test_signatures_give_the_command_and_the_supervisor_one_class(cause):
    found = {log: {diagnosed(log).cause, live(log).cause} for log in FAMILIES["known"][cause]}
    assert {log: causes for log, causes in found.items() if causes != {cause}} == {}


@pytest.mark.parametrize("cause", FAMILIES["guessed"])
def test_guesses(cause):
    found = {log: diagnosed(log).cause for log in FAMILIES["guessed"][cause]}
    assert {log: other for log, other in found.items() if other != cause} == {}


def test_the_supervisor_never_guesses():
    assert {live(log).cause for log in GUESSED} == {"traceback", "unexplained", "none"}


def test_every_guess_has_a_sample():
    guesses = {entry.name for entry in load().entries if entry.tier in {Tier.GUESS, Tier.LAST}}
    found_late = {"exception-alone", "checkpoint-not-understood", "data-decode-in-loader"}
    no_guess = {"no-end-recorded", "srun-task-ended"}
    assert {diagnosed(log).entry.name for log in GUESSED} == guesses | found_late | no_guess


def test_a_guess_changes_neither_a_known_cause_nor_a_success():
    for log in GUESSED:
        assert diagnosed(f"torch.OutOfMemoryError: CUDA out of memory.\n{log}").cause == "gpu-oom", log
        steps = "\n".join(f"step {step} loss 2.1" for step in range(1, 20))
        assert diagnosed(f"{log}\n{steps}\n{{'train_runtime': 5.0}}").outcome == "finished", log
