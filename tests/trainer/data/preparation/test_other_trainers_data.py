"""Data written for other trainers or by spreadsheets keeps its meaning, or is refused."""

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from contract.config.conversations import conversation_problems
from contract.config.sections.data import Data
from tests.trainer.data.preparation.support import chat, jsonl, prepared, refused, texts, write
from tests.trainer.data.preparation.test_conversations import arguments, rendered, template

REASONED = "U:q;A:«<think>\nr\n</think>\n\na$»"


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"input": "q", "reasoning_content": "r", "content": "a"}, REASONED),
        ({"Question": "q", "Complex_CoT": "r", "Response": "a"}, REASONED),
        ({"problem": "q", "solution": "a", "answer": "1"}, "U:q;A:«a$»"),
        ({"问题": "q", "答案": "a"}, "U:q;A:«a$»"),
        ({"conversation": [{"system": "s", "input": "q", "output": "a"}]}, "S:s;U:q;A:«a$»"),
        ({"conversation": [{"human": "q", "assistant": "a"}]}, "U:q;A:«a$»"),
        ({"messages": repr(chat("q", "a"))}, "U:q;A:«a$»"),
        (
            [*chat("q"), {"role": "assistant", "content": "x", "loss": False}, *chat("q", "a")],
            "U:q;A:x$U:q;A:«a$»",
        ),
    ],
)
def test_layouts(tmp_path, record, expected):
    assert rendered(tmp_path, record, template()) == expected


def test_an_answer_labelled_as_bad_is_skipped_and_counted(tmp_path):
    records = [{"prompt": "q", "completion": "a", "label": label} for label in (True, False)]
    summary = prepared(*arguments(tmp_path, records, template()))["summary"]
    assert (summary["records"], summary["skipped_records"]) == (1, 1)


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"messages": chat("q", "a", "q"), "chosen": "b", "rejected": "c"}, "preference data"),
        (chat([{"type": "image", "url": "a.png"}], "a"), "images"),
    ],
)
def test_what_supervised_training_cannot_use_is_refused(tmp_path, record, cause):
    assert cause in refused(*arguments(tmp_path, [record], template()))


def test_a_stray_quotation_mark_does_not_merge_tsv_rows(tmp_path):
    source = write(tmp_path / "a.tsv", 'id\ttext\n1\t"one\n2\ttwo\n3\tthree"\n')
    assert "a.tsv:2: a quotation mark" in refused(tmp_path / "out", source)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("excel.txt", "编号\t内容\r\n1\t今天\r\n2\t明天\r\n".encode("utf-16")),
        ("excel.txt", "编号\t内容\r\n1\t今天\r\n2\t明天\r\n".encode("gbk")),
        ("part-00000", jsonl([{"text": "今天"}, {"text": "明天"}])),
    ],
    ids=["utf-16", "gbk", "no suffix"],
)
def test_records_are_recognized_whatever_the_file_is_called(tmp_path, name, content):
    prepared(tmp_path / "out", write(tmp_path / "in" / name, content).parent)
    assert texts(tmp_path / "out") == ["今天", "明天"]


def test_unknown_tokens_are_counted(tmp_path):
    tokenizer = Tokenizer(models.WordLevel({"<unk>": 0, "</s>": 1, "a": 2}, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    write(tmp_path / "model/tokenizer.json", tokenizer.to_str())
    write(tmp_path / "model/tokenizer_config.json", '{"unk_token": "<unk>", "eos_token": "</s>"}')
    source = write(tmp_path / "a.jsonl", jsonl([{"text": "a"}, {"text": "a 裤"}]))
    notes = prepared(tmp_path / "out", source, "--tokenizer", tmp_path / "model")["notes"]
    assert notes["unknown_tokens"] == {"count": 1, "first": f"{source}:2"}


def test_a_sequence_length_that_cuts_off_every_answer_is_refused(tmp_path):
    prepared(*arguments(tmp_path, [chat("a long question", "a"), chat("q", "a")], template()))
    data, prompt = Data(path=str(tmp_path / "out")), len("U:q;A:")
    assert conversation_problems(data, family="llama", sequence_length=prompt) == []
    [problem] = conversation_problems(data, family="llama", sequence_length=prompt - 1)
    assert "cuts off every answer" in problem
