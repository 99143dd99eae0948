"""Under default options, no file, field or share of the data is left out of training on a guess."""

import gzip
import json
import re
import shlex

import pytest
from typer.testing import CliRunner

from ciuic.cli.trainer.app import app
from tests.trainer.data.preparation.support import (
    chat,
    jsonl,
    masked,
    prepared,
    refused,
    texts,
    tokens,
    write,
)
from tests.trainer.data.preparation.test_conversations import arguments, template


def records(extra, answer="Yes."):
    return [{**extra(number), "question": "Which one?", "answer": answer} for number in range(4)]


@pytest.mark.parametrize(
    ("extra", "answer", "included"),
    [
        (lambda n: {"id": n, "A": str(4 * n), "B": "7", "C": "9"}, "B", "A. 0\nB. 7\nC. 9\nWhich one?"),
        (lambda n: {"option1": "cat", "option2": f"dog{n}"}, "cat", "cat\ndog0"),
        (lambda n: {"opa": "cat", "opb": f"dog{n}"}, "The first.", "cat\ndog0"),
        (lambda n: {"甲": "猫", "乙": f"狗{n}"}, "甲", "狗0"),
        (lambda n: {"table": [["year", "sales"], [2000, n]]}, "Yes.", "sales"),
        (lambda n: {"选项": f"A.猫 B.狗 C.{n}"}, "B", "A.猫"),
        (lambda n: {"full": f"Which one? A. cat B. dog C. {n}"}, "B", "A. cat"),
        (lambda n: {"pick": {"A": "cat", "B": f"dog{n}"}}, "B", "dog0"),
        (lambda n: {"candidates": ["cat", f"dog{n}"]}, 1, "dog0"),
        (lambda n: {"passage": f"Ann owns {n} cats."}, "Yes.", "Ann owns 0 cats.\nWhich one?"),
        (lambda n: {"材料": f"小明有{n}只猫。"}, "是", "小明有0只猫"),
        (lambda n: {"the article": {"body": f"it rained for {n} days in the north"}}, "Yes.", "it rained"),
        (lambda _: {"story": "The same long story for all questions. " * 9}, "Yes.", "The same"),
    ],
)
def test_choices_and_passages_are_refused_with_options_that_work(tmp_path, extra, answer, included):
    target, *line = arguments(tmp_path, records(extra, answer), template())
    options = re.search("include them, set (.*)\\. To leave them out, set (.*)", refused(target, *line))
    for name, given in zip(("with", "without"), options.groups(), strict=True):
        prepared(tmp_path / name, *line, *shlex.split(given))
    assert included in masked(tmp_path / "with")
    assert masked(tmp_path / "without").startswith("U:Which one?;")


def test_a_passage_beside_messages_is_refused_or_read(tmp_path):
    rows = [{"messages": chat("q?", "a!"), "context": f"Ann owns {number} cats."} for number in range(2)]
    assert "--field system=context" in refused(*arguments(tmp_path, rows, template()))
    prepared(*arguments(tmp_path, [{"prompt": chat("q?"), "completion": "a!", "context": "c"}], template()))
    assert masked(tmp_path / "out").startswith("U:q?\nc;")


@pytest.mark.parametrize("answer", ["Yes.", "1"])
def test_metadata_and_repetitions_need_no_option(tmp_path, answer):
    def extra(n):
        return {
            "id": f"5f3a-b-{n}",
            "source": ("Stack Exchange", "https://example.org/a/b-c-d?e=f", "维基百科", "GSM8K train")[n],
            "category": ("high school european history", "open_qa", "计算机科学与技术", None)[n],
            "score": n / 3,
            "created": f"2024-01-0{n + 1} 12:00:00",
            "tags": ["math", "easy"],
            "meta": {"lang": "en", "turns": n},
            "license": "Free to use for any purpose.",
            "text": f"Below is task {n}. ### Which one? ### {answer}",
        }

    assert prepared(*arguments(tmp_path, records(extra, answer), template()))["documents"]["train"] == 4


def folder(tmp_path, names):
    for name in names:
        write(tmp_path / "in" / name, name if name.endswith(".txt") else jsonl([{"text": name}]))
    return tmp_path / "in"


@pytest.mark.parametrize(
    ("read", "skipped"),
    [
        ("dev_ops.jsonl train_tickets.jsonl unit_test_writing.jsonl", ""),
        ("train-00000-of-00002.jsonl", "test-00000-of-00001-a09b74b3ef9c3b56.jsonl dev.jsonl"),
        ("train/dev_ops.jsonl", "test/train_tickets.jsonl"),
        ("train.txt", "test.txt"),
        ("trainset.jsonl", "testset.jsonl holdout.jsonl held_out.jsonl"),
        ("a.txt test/b.txt", ""),
        ("test.jsonl", ""),
    ],
)
def test_only_a_whole_name_marks_a_split(tmp_path, read, skipped):
    prepared(tmp_path / "out", folder(tmp_path, f"{read} {skipped}".split()))
    assert texts(tmp_path / "out") == read.split()


@pytest.mark.parametrize(
    "names",
    [
        "alpaca_train.jsonl alpaca_test.jsonl",
        "train_sft-0.jsonl test_sft-0.jsonl",
        "train.jsonl eval_data.jsonl",
        "chats.jsonl test.jsonl",
        "wiki.train.txt wiki.valid.txt",
    ],
)
def test_a_name_that_may_be_a_split_needs_a_choice(tmp_path, names):
    source, (first, other) = folder(tmp_path, names.split()), names.split()
    assert f"{other}: by its name" in refused(tmp_path / "out", source)
    prepared(tmp_path / "both", source, "--source", source / other)
    assert len(texts(tmp_path / "both")) == 2
    prepared(tmp_path / "held", source, "--validation-source", source / other)
    assert (texts(tmp_path / "held"), texts(tmp_path / "held", "validation")) == ([first], [other])


def test_a_linked_folder_is_read_once(tmp_path):
    source = folder(tmp_path, ["own/a.jsonl"])
    write(tmp_path / "elsewhere/b.jsonl", jsonl([{"text": "b"}]))
    for name, target in {"more": "elsewhere", "again": "in/own", "more/loop": "elsewhere", "up": "."}.items():
        (source / name).symlink_to(tmp_path / target)
    prepared(tmp_path / "out", source)
    assert texts(tmp_path / "out") == ["b", "own/a.jsonl"]


def test_a_broken_record_in_a_file_of_its_own_is_not_metadata(tmp_path):
    write(folder(tmp_path, ["a.jsonl"]) / "b.json", json.dumps({"text": [1]}))
    assert "b.json:1: text must be text" in refused(tmp_path / "out", tmp_path / "in")


def test_nothing_is_held_out_unasked(tmp_path):
    source = write(tmp_path / "a.jsonl", jsonl([{"text": "a"}] * 40))
    result = CliRunner().invoke(app, ["prepare-data", str(tmp_path / "out"), f"--source={source}", "--json"])
    assert json.loads(result.stdout)["documents"] == {"train": 40, "validation": 0}


@pytest.mark.parametrize("files", [1, 2, 7])
@pytest.mark.parametrize("share", [0.05, 0.9])
def test_a_few_documents_give_the_share_that_was_asked_for(tmp_path, files, share):
    for number in range(files):
        write(tmp_path / f"in/{number}.txt", "word " * 200)
    prepared(tmp_path / "out", tmp_path / "in", "--validation", share)
    train, held = (len(tokens(tmp_path / "out", split)) for split in ("train", "validation"))
    assert train + held == 1001 * files
    assert held / (train + held) == pytest.approx(share, abs=0.025)


def test_a_sample_does_not_replace_the_compressed_file_of_the_same_name(tmp_path):
    whole = jsonl([{"text": "a"}, {"text": "b"}])
    write(tmp_path / "in/a.jsonl.gz", gzip.compress(whole.encode()))
    write(tmp_path / "in/a.jsonl", jsonl([{"text": "a"}]))
    assert "a.jsonl.gz differs" in refused(tmp_path / "out", tmp_path / "in")
    write(tmp_path / "in/a.jsonl", whole)
    prepared(tmp_path / "out", tmp_path / "in")
    assert texts(tmp_path / "out") == ["a", "b"]


def test_a_passage_inside_a_message_is_not_dropped_unasked(tmp_path):
    question = {"role": "user", "content": "Who?", "context": "Bob went to the market for apples."}
    line = arguments(
        tmp_path, [{"messages": [question, {"role": "assistant", "content": "Bob"}]}], template()
    )
    assert "text under context" in refused(*line)
    prepared(*line, "--field=messages=messages")
