"""`--validation-source`: files that are held out whole."""

import gzip
import itertools
import shutil
from dataclasses import replace

import pyarrow as pa
import pytest
from pyarrow import feather, parquet

from ciuic.trainer.data.preparation import pipeline, plan
from ciuic.trainer.data.preparation.settings import Options
from tests.corpus import prepare
from tests.trainer.data.preparation.support import (
    chat,
    jsonl,
    prepared,
    refused,
    snapshot,
    texts,
    tokens,
    write,
)
from tests.trainer.data.preparation.test_pipeline import RECIPE, corpus
from tests.trainer.tiny_published import tokenizer_folder

HELD = "--validation-source"
WRITERS = {
    "txt": lambda path: write(path, "held"),
    "jsonl": lambda path: records(path, "held"),
    "json": lambda path: write(path, '[{"text": "held"}]'),
    "csv": lambda path: write(path, "id,text\n1,held\n"),
    "jsonl.gz": lambda path: write(path, gzip.compress(b'{"text": "held"}')),
    "parquet": lambda path: parquet.write_table(pa.table({"text": ["held"]}), path),
    "arrow": lambda path: feather.write_feather(pa.table({"text": ["held"]}), path),
}


def records(path, *contents):
    return write(path, jsonl({"text": text} for text in contents))


def splits(target):
    return texts(target), texts(target, "validation")


@pytest.mark.parametrize("suffix", WRITERS)
def test_a_file_in_the_training_folder_is_held_out_in_place_of_the_share(tmp_path, suffix):
    for name in "az":
        write(tmp_path / f"in/{name}.txt", name)
    WRITERS[suffix](held := tmp_path / f"in/m.{suffix}")
    index = prepared(tmp_path / "out", tmp_path / "in", HELD, held, "--validation", 0.5)
    assert splits(tmp_path / "out") == (["a", "z"], ["held"])
    assert (index["summary"]["files"], index["summary"]["skipped_files"]) == (3, [])


@pytest.mark.parametrize("name", ["in/../in/b.jsonl", "soft.jsonl", "hard.jsonl", "in/b.jsonl.gz", "in/b*l"])
def test_no_other_name_of_the_file_is_trained_on(tmp_path, name):
    records(tmp_path / "in/a.jsonl", "a")
    held = records(tmp_path / "in/b.jsonl", "held")
    (tmp_path / "soft.jsonl").symlink_to(held)
    (tmp_path / "hard.jsonl").hardlink_to(held)
    write(tmp_path / "in/b.jsonl.gz", gzip.compress(held.read_bytes()))
    prepared(tmp_path / "out", tmp_path / "in", HELD, tmp_path / name)
    assert splits(tmp_path / "out") == (["a"], ["held"])


@pytest.mark.parametrize("source", ["in", "in.zip", "in.tar.gz"])
def test_one_data_set_gives_both_of_its_splits(tmp_path, source):
    for name in ("train", "validation"):
        records(tmp_path / f"in/{name}.jsonl", name)
    for kind in ("zip", "gztar"):
        shutil.make_archive(tmp_path / "in", kind, tmp_path / "in")
    index = prepared(tmp_path / "out", tmp_path / source, HELD, tmp_path / source)
    assert splits(tmp_path / "out") == (["train"], ["validation"])
    assert index["summary"]["skipped_files"] == []


def test_the_vocabulary_and_the_cap_ignore_the_validation_source(tmp_path):
    sources, recipe = corpus(tmp_path / "in", conversations=False), replace(RECIPE, cap_bytes=900)
    held = records(tmp_path / "held.jsonl", *["xyz " * 500] * 3)
    prepare(sources, tmp_path / "alone", replace(recipe, validation_share=0))
    index = prepare(sources, tmp_path / "out", recipe, Options(validation_sources=(held,)))
    assert tokens(tmp_path / "out") == tokens(tmp_path / "alone")
    assert index["documents"]["validation"] == 3


@pytest.mark.parametrize("conversations", [False, True])
def test_a_run_that_is_interrupted_after_every_batch_gives_the_same_bytes(
    tmp_path, monkeypatch, conversations
):
    sources = corpus(tmp_path / "in", conversations)
    plain = Options(tokenizer=str(tokenizer_folder(tmp_path / "model")), workers=1)
    options = replace(plain, validation_sources=(tmp_path / "in/b.jsonl",))
    prepare(sources, tmp_path / "whole", RECIPE, replace(options, workers=2))
    for name, split in (("a", "train"), ("b", "validation")):
        prepare([tmp_path / f"in/{name}.jsonl"], tmp_path / name, replace(RECIPE, validation_share=0), plain)
        assert tokens(tmp_path / "whole", split) == tokens(tmp_path / name)
    monkeypatch.setattr(plan, "BATCH_CHARACTERS", 2000)
    monkeypatch.setattr(pipeline, "CHECKPOINT_INTERVAL_S", 0)
    after_batch, interruptions = itertools.cycle([False, True]), 0

    def stop(stage, *_):
        if stage == "prepare.stage_tokenizing" and next(after_batch):
            raise KeyboardInterrupt

    while not (tmp_path / "out").exists() and interruptions < 20:
        try:
            pipeline.run(sources, tmp_path / "out", RECIPE, options, stop)
        except KeyboardInterrupt:
            interruptions += 1
    assert interruptions >= 4
    assert snapshot(tmp_path / "out") == snapshot(tmp_path / "whole")


def test_the_fingerprint_covers_what_is_held_out(tmp_path):
    a, b, _ = (records(tmp_path / f"in/{name}.jsonl", name) for name in "abc")
    choices = [(), (HELD, a), (HELD, a, HELD, b)]
    indexes = [prepared(tmp_path / str(len(more)), a.parent, *more) for more in choices]
    indexes.append(prepared(tmp_path / "changed", a.parent, HELD, records(a, "other")))
    assert len({index["fingerprint"] for index in indexes}) == 4


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("", "no usable record"),
        ('{"text": ""}', "no usable record"),
        ('{"text": "a"}\n{"text": ]\n', "held.jsonl:2"),
        (jsonl([chat("q", "a")]), "both hold text"),
    ],
)
def test_an_unusable_validation_source_is_refused(tmp_path, content, problem):
    held = write(tmp_path / "held.jsonl", content)
    assert problem in refused(tmp_path / "out", records(tmp_path / "a.jsonl", "a"), HELD, held)


def test_something_must_be_left_to_train_on(tmp_path):
    held, out = records(tmp_path / "held.jsonl", "a", "b"), tmp_path / "out"
    assert "nothing is left" in refused(out, held, HELD, held)
    assert "empty.jsonl:1" in refused(out, records(tmp_path / "empty.jsonl", ""), HELD, held)
    assert "missing.jsonl" in refused(out, held, HELD, tmp_path / "missing.jsonl")
