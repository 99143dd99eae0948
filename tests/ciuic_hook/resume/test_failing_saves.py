"""The hook announces the error of a save if, and only if, that save then raises it."""

import json
import re
import sys
from pathlib import Path

import pytest

from ciuic_hook.resume.save_errors import error_of
from ciuic_hook.shared.saves.ledger import Kind
from tests.ciuic_hook.resume.test_snapshots import python_of

PROGRAM = Path(__file__).parents[2] / "programs/failing_saves.py"
# By case: the announced step, 0 if it is unknown, or None if the save succeeds or is never made.
TRAINER = {
    "generation": 4,
    "generation-late": 6,
    "generation-epochs": 3,
    "generation-trl": 4,
    "config": 4,
    "shared": 4,
    "plain-shared": 4,
    "plain-strided": 4,
    "tokenizer": 4,
    "argument": 4,
    "logged": 4,
    "peft-adapter": 4,
    "tied": None,
    "strided": None,
    "plain": None,
    "dataclass": None,
    "peft-generation": None,
    "generation-unsaved": None,
    "generation-own": None,
    "tokenizer-custom": None,
}
LIGHTNING = {
    "lightning-hparams": 4,
    "lightning-hparams-epochs": 0,
    "lightning-hparams-late": None,
    "lightning-hparams-unsaved": None,
    "lightning-hparams-disabled": None,
    "lightning-cleaned": None,
}
DEEPSPEED = {"zero2-generation": 4, "zero2-shared": None, "zero3-generation": 4, "zero3-tied": None}
WITHOUT_SNAPSHOTS = {
    "scheduler": 4,
    "scheduler-weights": None,
    "lightning-callback": 4,
    "keep-lock": 4,
    "keep-subclass": None,
}


def comparable(error):
    """Sets are printed in any order."""
    return sorted(re.findall(r"\w+", error))


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("cases", "python"),
    [
        *((cases, "") for cases in (TRAINER, DEEPSPEED, LIGHTNING, WITHOUT_SNAPSHOTS)),
        ({name: step for name, step in TRAINER.items() if "trl" not in name}, "CIUIC_TRANSFORMERS4_PYTHON"),
    ],
    ids=["trainer", "deepspeed", "lightning", "off", "transformers4"],
)
def test_the_announced_error_is_that_of_the_save(make_starts, cases, python):
    starts = make_starts(snapshots=True, memory_interval_steps=1)
    code, log = starts.execute(python_of(python), PROGRAM, *cases, CATCH="1")
    assert code == 0
    errors, begun = json.loads((starts.work / "errors.json").read_text()), starts.entries(Kind.STARTED)
    found = {}
    for entry in starts.entries(Kind.SAVE_ERROR):
        folder = [item.folder for item in begun if item.name < entry.name][-1]
        found[Path(folder).relative_to(starts.work).parts[0]] = (entry.step, comparable(entry.reason))
    assert list(errors) == [name for name, step in cases.items() if step is not None]
    assert found == {name: (cases[name], comparable(error)) for name, error in errors.items()}
    ended = log.count("snapshots end:")
    assert ended == (len(cases) if cases is WITHOUT_SNAPSHOTS else 0)


@pytest.mark.train
@pytest.mark.timeout(300)
@pytest.mark.parametrize("case", ["generation", pytest.param("keep-lock", marks=pytest.mark.slow)])
def test_the_save_is_tried_after_the_first_step_although_no_snapshot_is_due(make_starts, case):
    starts = make_starts(snapshots=True, memory_interval_steps=1000)
    assert starts.execute(sys.executable, PROGRAM, case, DIE="2")[0] == 9
    assert [entry.step for entry in starts.entries(Kind.SAVE_ERROR)] == [4]
    assert starts.servers.report("0").step == -1


@pytest.mark.parametrize(
    "error",
    [
        OSError(28, "No space left on device"),
        MemoryError(),
        Exception("No space left on device (os error 28)"),
        RuntimeError("[enforce fail at inline_container.cc:672] . unexpected pos 64 vs 0"),
        RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB"),
    ],
)
def test_a_trial_that_lacks_room_says_nothing_of_the_save(error):
    def trial():
        raise error

    assert not error_of(trial)
