"""Splits, parallel encoding, and continuing after an interruption."""

import os
import signal
import subprocess
import sys

import numpy as np
import pytest
import xxhash

from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.preparation import pipeline, plan, workers, workspace
from ciuic.trainer.data.preparation.settings import Options, Recipe
from ciuic.trainer.data.preparation.splits import is_held_out
from tests.corpus import prepare
from tests.trainer.data.preparation.support import chat, jsonl, prepared, refused, snapshot, texts, write
from tests.trainer.tiny_published import tokenizer_folder

RECIPE = Recipe(vocab_size=280, validation_share=0.2, shard_tokens=90)


def corpus(folder, conversations):
    for part in "ab":
        words = [f"{part}{number} " * number for number in range(40)]
        write(
            folder / f"{part}.jsonl",
            jsonl(chat("q", text) if conversations else {"text": text} for text in words),
        )
    return [folder]


def interrupt(monkeypatch, sources, target, options):
    def stop(stage, done, total):
        if stage == "prepare.stage_tokenizing" and done == total:  # on reaching the last file
            raise KeyboardInterrupt

    monkeypatch.setattr(plan, "BATCH_CHARACTERS", 1000)
    monkeypatch.setattr(pipeline, "CHECKPOINT_INTERVAL_S", 0)
    with pytest.raises(KeyboardInterrupt):
        pipeline.run(sources, target, RECIPE, options, stop)
    assert not target.exists()
    return workspace.partial_folder(target)


@pytest.mark.parametrize("conversations", [False, True])
def test_an_interrupted_parallel_run_continues_to_the_same_bytes(tmp_path, monkeypatch, conversations):
    sources = corpus(tmp_path / "in", conversations)
    options = Options(tokenizer=str(tokenizer_folder(tmp_path / "model")) if conversations else "", workers=2)
    prepare(sources, tmp_path / "whole", RECIPE, options)
    partial = interrupt(monkeypatch, sources, tmp_path / "out", options)
    for path in [*partial.glob("*.bin"), partial / "train-09999.bin"]:
        with path.open("ab") as file:
            file.write(b"written after the checkpoint")
    assert 39 < pipeline.run(sources, tmp_path / "out", RECIPE, options).resumed_records < 78
    assert snapshot(tmp_path / "out") == snapshot(tmp_path / "whole")


@pytest.mark.parametrize(
    "changed", ["in/a.jsonl", ".out.partial/train-00000.bin", ".out.partial/progress.json"]
)
def test_changed_input_or_damaged_output_starts_over(tmp_path, monkeypatch, changed):
    sources, options = corpus(tmp_path / "in", conversations=False), Options(workers=1)
    interrupt(monkeypatch, sources, tmp_path / "out", options)
    monkeypatch.undo()
    write(tmp_path / changed, '{"text": "x"}')
    assert pipeline.run(sources, tmp_path / "out", RECIPE, options).resumed_records == 0
    prepare(sources, tmp_path / "whole", RECIPE)
    assert snapshot(tmp_path / "out") == snapshot(tmp_path / "whole")


KILLED = """
import os, sys
from ciuic.cli.trainer.app import app
from ciuic.trainer.data.preparation import pipeline, plan, workspace
plan.BATCH_CHARACTERS, pipeline.CHECKPOINT_INTERVAL_S, save = 1000, 0, workspace.checkpoint
workspace.checkpoint = lambda *given: (save(*given), print("torch" in sys.modules, flush=True), os.kill(os.getpid(), 9))
app()
"""


def test_a_killed_command_leaves_no_workers_and_never_imported_torch(tmp_path):
    (source,) = corpus(tmp_path / "in", conversations=True)
    more = ["--tokenizer", tokenizer_folder(tmp_path / "model"), "--validation", "0", "--workers", "2"]
    line = [sys.executable, "-c", KILLED, "prepare-data", tmp_path / "out", "--source", source, *more]
    # The pipes close only when the workers, which inherit them, have exited too.
    done = subprocess.run(
        line,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
        env=os.environ | {"TTY_COMPATIBLE": "1", "TTY_INTERACTIVE": "1", "TERM": "xterm"},
    )
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "False\n"), done.stderr
    assert "Tokenizing" in done.stderr
    prepared(tmp_path / "whole", source, *more)
    assert prepared(tmp_path / "out", source, *more)["summary"]["resumed_records"] > 0
    assert snapshot(tmp_path / "out") == snapshot(tmp_path / "whole")


def test_a_dead_worker_is_an_error():
    with (
        pytest.raises(PrepareError, match="worker process was killed"),
        workers.child(os._exit, os.getpid) as call,
    ):
        call(1)


def test_input_is_read_only_a_little_ahead():
    tasks = iter(range(1000))
    results = workers.ordered_map(str, tasks, 2)
    assert [next(results), next(results)] == ["0", "1"]
    results.close()
    assert next(tasks) < 20


def test_one_writer_at_a_time(tmp_path):
    with workspace.workspace(tmp_path / "out"), pytest.raises(PrepareError, match="another process"):
        prepare(corpus(tmp_path / "in", conversations=False), tmp_path / "out", RECIPE)


def test_conversations_never_span_shards(tmp_path):
    options = Options(tokenizer=str(tokenizer_folder(tmp_path / "model")))
    train = prepare(corpus(tmp_path / "in", conversations=True), tmp_path / "out", RECIPE, options)["splits"][
        "train"
    ]
    lengths = np.fromfile(tmp_path / "out" / train["lengths"]["file"], "<u4")
    assert lengths.max() > RECIPE.shard_tokens
    assert set(np.cumsum([shard["tokens"] for shard in train["shards"]])) < set(np.cumsum(lengths))


@pytest.mark.parametrize("share", [0.001, 0.05, 0.3, 0.9])
def test_records_are_held_out_by_share_and_without_a_period(share):
    held = [number for number in range(20_000) if is_held_out(number, share)]
    assert len(held) == pytest.approx(20_000 * share, abs=1)
    assert held[0] == 1
    assert len({number % 20 for number in held}) > 8


@pytest.mark.parametrize("words", [100, 10_000, 100_000])
def test_equal_names_and_long_lines_leave_most_for_training(tmp_path, words):
    large, small = write(tmp_path / "a/train.txt", "word " * words), write(tmp_path / "b/train.txt", "tiny")
    prepared(tmp_path / "out", large, "--source", small, "--validation", 0.05)
    train, held = (len("".join(texts(tmp_path / "out", split))) for split in ("train", "validation"))
    assert train + held == 5 * words + 4
    assert train > 4 * held > 0


def test_the_cap_applies_to_records(tmp_path):
    prepared(
        tmp_path / "out", write(tmp_path / "a.jsonl", jsonl([{"text": "好" * 100}] * 50)), "--cap-mb", 0.003
    )
    assert len(texts(tmp_path / "out")) == 10


@pytest.mark.parametrize("option", [("--validation", 5), ("--validation", "nan"), ("--encoding", "rot13")])
def test_invalid_options(tmp_path, option):
    assert option[0] in refused(tmp_path / "out", write(tmp_path / "a.txt", "x"), *option)


@pytest.mark.parametrize(("share", "digest"), [(0.3, "286a005865520a71"), (0.5, "50734f8215a1fdcf")])
def test_whole_documents_of_plain_text_give_the_index_of_earlier_releases(tmp_path, share, digest):
    for number in range(6):
        write(tmp_path / f"in/{number}.txt", f"line {number} 行\r\n" * 3000 * number)
    prepare(
        [tmp_path / "in"],
        tmp_path / "out",
        Recipe(vocab_size=0, shard_tokens=100_000, validation_share=share),
    )
    assert xxhash.xxh3_64_hexdigest((tmp_path / "out/index.json").read_bytes()) == digest
