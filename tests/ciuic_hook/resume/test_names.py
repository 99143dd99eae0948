"""Steps in paths, file formats, and which earlier training a start stands for."""

import json
import pickle
from dataclasses import replace

import pytest

from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic_hook.resume.matching import recognize
from ciuic_hook.shared.saves.formats import is_whole
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, unfinished

LAST = Checkpoint().foreign_step


@pytest.mark.parametrize(
    ("pattern", "expression", "path", "checkpoint", "step"),
    [
        ("out/last.pt", LAST, "out/last.pt", "out/last.pt", None),
        ("v2/*.pt", LAST, "v2/last.pt", "v2/last.pt", None),
        ("step-*-rank0.pt", LAST, "step-20-rank0.pt", "step-20-rank0.pt", 20),
        ("iter_0*/mp_rank_00/m.pt", LAST, "iter_0000500/mp_rank_00/m.pt", "iter_0000500", 500),
        ("./out/**/s[0-9]?.h5", LAST, "out/7/s12.h5", "out/7/s12.h5", 12),
        ("out/**/last.pt", LAST, "out/a/last.pt", "out/a/last.pt", None),
        ("v2-*.pt", r"v2-(\d+)", "v2-30-loss5.pt", "v2-30-loss5.pt", 30),
        ("ckpt-*/", LAST, "ckpt-3/model.pt", "ckpt-3", 3),
    ],
)
def test_only_wildcards_give_the_step(tmp_path, pattern, expression, path, checkpoint, step):
    base = tmp_path / "run[1]-5384"
    (base / path).parent.mkdir(parents=True)
    (base / path).touch()
    (found,) = CheckpointPattern(pattern, expression, base, base).matches()
    assert (found.checkpoint, found.step) == (base / checkpoint, step)


HEADER = json.dumps({"w": {"data_offsets": [0, 64]}, "__metadata__": {}}).encode()


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("model.safetensors", len(HEADER).to_bytes(8, "little") + HEADER + bytes(64)),
        ("state.json", b'{"step": 100, "loss": 1}'),
        ("state.pkl", pickle.dumps({"step": 100})),
    ],
)
def test_a_file_that_is_cut_short_is_not_whole(tmp_path, name, data):
    for size in (len(data), len(data) - 1, 12, 0):
        (tmp_path / name).write_bytes(data[:size])
        assert (is_whole(str(tmp_path / name)) is False) == (size < len(data))


def start(training: str, folder: str, signature: str = "s", generation: int = 1) -> LedgerEntry:
    return LedgerEntry(Kind.STARTED, 1, generation, training=training, folder=folder, signature=signature)


def end(training: str) -> LedgerEntry:
    return LedgerEntry(Kind.FINISHED, 1, 1, training=training)


FOLDS = [start("a", "/fold-0"), end("a"), start("b", "/fold-1")]


@pytest.mark.parametrize(
    ("entries", "folder", "signature", "expected"),
    [
        ([start("a", "/o/v0-20250101-120000"), end("a")], "/o/v1-20250101-130512", "s", "a"),
        ([start("a", "/o/2025-01-01/12-00-00"), end("a")], "/o/2025-01-02/09-10-11", "s", "a"),
        ([start("a", "/o/brave-fox")], "/o/calm-owl", "s", "a"),
        ([start("a", "/o")], "/o", "a lower learning rate", "a"),
        ([start("a", "/o")], "/p", "another", None),
        (FOLDS, "/fold-0", "s", "a"),
        (FOLDS, "/fold-1", "s", "b"),  # the script skips what is done
        (FOLDS[:2], "/fold-1", "s", None),
        ([start("a", "/o"), end("a")], "/o", "stage two", None),
        ([start("a", "/o"), start("a", "/o", generation=2)], "/o", "s", None),
        ([start("a", "/o"), end("a"), start("b", "/o"), start("a", "/o", generation=2)], "/o", "s", "b"),
    ],
)
def test_a_start_uses_only_its_own_trainings_checkpoints(entries, folder, signature, expected):
    training, usable = recognize(entries, start("", folder, signature, generation=2))
    assert (training if usable else None) == expected


def test_saves_whose_end_the_hook_cannot_see_do_not_count_as_interrupted():
    first, second = (
        LedgerEntry(Kind.SAVING, 1, 1, serial, training="a", path=f"/{serial}") for serial in (1, 2)
    )
    assert unfinished([first]) == [first]
    assert unfinished([first, second]) == []
    assert unfinished([replace(start("a", "/"), reason="save_only_model"), first]) == []
