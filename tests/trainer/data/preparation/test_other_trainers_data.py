"""Data written for other trainers or by spreadsheets keeps its meaning, or is refused."""

import json
import sys

import pyarrow as pa
import pytest
from pyarrow import parquet
from tokenizers import Tokenizer, models, pre_tokenizers

from ciuic.config.conversations import split_problems
from ciuic.config.sections.data import Data
from tests.trainer.data.preparation.support import (
    chat,
    invoke,
    jsonl,
    masked,
    prepared,
    refused,
    texts,
    write,
)
from tests.trainer.data.preparation.test_conversations import (
    arguments,
    rendered,
    template,
    tool_chat,
    tool_template,
)
from tests.trainer.tiny_published import END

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
        ({"instruction": "i", "question": "q", "answer": "a"}, "U:i\nq;A:«a$»"),
        ({"instruction": "q", "prompt": "### q", "output": "a"}, "U:q;A:«a$»"),
        ({"question": "q", "answer": "a", "text": "Q: q A: a", "label": False}, "U:q;A:«a$»"),
        ({"input": chat("q"), "output": "a", "reasoning": "off"}, "U:q;A:«a$»"),
        ({"instruction": "q", "output": {"名": 1}, "history": float("nan")}, 'U:q;A:«{"名": 1}$»'),
        ({"prompt": repr(chat("q")), "completion": repr(chat("", "a")[1:])}, "U:q;A:«a$»"),
        ({"prompt": "q", "completion": json.dumps(chat("x"))}, f"U:q;A:«{json.dumps(chat('x'))}$»"),
        (
            {"query": "q", "response": "a", "history": "[array(['h', 'b'], dtype=object)]"},
            "U:h;A:«b$»U:q;A:«a$»",
        ),
        ({"messages": repr(chat("}, {", "a")).replace("'}, {'r", "'}\n {'r")}, "U:}, {;A:«a$»"),
        ({"messages": chat("q"), "answer": "a"}, "U:q;A:«a$»"),
        ({"dialog": chat("q", "a")}, "U:q;A:«a$»"),
        ({"conversations": ["q", "a"]}, "U:q;A:«a$»"),
        ([{"role": "system", "content": None}, *chat("q", "a")], "U:q;A:«a$»"),
        (
            {"system": "s", "messages": [{"role": "system", "content": "t"}, *chat("q", "a")]},
            "S:s\nt;U:q;A:«a$»",
        ),
        (chat("q", [{"type": "reasoning", "text": "r"}, {"type": "text", "text": "a"}]), REASONED),
        (
            [*chat("q"), {"role": "assistant", "content": "x", "weight": "0"}, *chat("q", "a")],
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
        (chat([{"type": "image", "text": None}], "a"), "type 'image'"),
        ({"messages": chat("<image>", "a"), "images": ["a.png"]}, "images"),
        ({"messages": chat("q", "a"), "rejected_response": "b"}, "preference data"),
        ({"content": "q", "summary": "a"}, "--field prompt=content --field response=summary"),
        ({"question": "q", "choices": ["x", "y"], "answer": 1}, "--field prompt=choices"),
        (chat(None, "a"), "of the user is null"),
        (chat("q", None, "q", "a"), "of the assistant is null"),
        ({"prompt": "", "response": "a"}, "every conversation has an empty question"),
        ([*chat("q", "a", "q"), {"role": "assistant", "contents": "a"}], "needs role and content"),
        ([*chat("q"), {"role": "assistant", "content": "a", "weight": 0.5}], "weight is 0.5"),
    ],
)
def test_what_supervised_training_cannot_use_is_refused(tmp_path, record, cause):
    assert cause in refused(*arguments(tmp_path, [record], template()))


@pytest.mark.parametrize(
    ("record", "fields", "expected"),
    [
        ({"content": "q", "summary": "a", "input": "x"}, "prompt=content response=summary", "U:q;A:«a$»"),
        (
            {"q": "q", "c": ["x"], "a": {"text": ["a"]}},
            "prompt=q prompt=c response=a.text.0",
            'U:q\n["x"];A:«a$»',
        ),
        (
            {"q": "q", "r": "r", "a": "a", "s": "s"},
            "system=s prompt=q reasoning=r response=a",
            "S:s;" + REASONED,
        ),
        (
            {"prompt": "q", "chosen": chat("q", "a"), "rejected": "b"},
            "prompt=prompt response=chosen",
            "U:q;A:«a$»",
        ),
        (
            {"m": chat("q", "x", "r"), "chosen": {"from": "gpt", "value": "a"}},
            "messages=m response=chosen",
            "U:q;A:x$U:r;A:«a$»",
        ),
        ({"data": ["q", "a", "r", "b"]}, "messages=data", "U:q;A:«a$»U:r;A:«b$»"),
    ],
)
def test_fields_can_be_named(tmp_path, record, fields, expected):
    prepared(*arguments(tmp_path, [record], template()), *(f"--field={each}" for each in fields.split()))
    assert masked(tmp_path / "out").replace(END, "$") == expected


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ("answer=a", "ROLE=KEY"),
        ("prompt=q", "prompt and response"),
        ("prompt=q response=b", ":1: no field 'b'"),
    ],
)
def test_wrong_fields_are_refused(tmp_path, fields, cause):
    source = arguments(tmp_path, [{"q": "q", "a": "a"}], template())
    assert cause in refused(*source, *(f"--field={each}" for each in fields.split()))


def test_fields_are_not_ignored_for_plain_text(tmp_path):
    assert "plain text" in refused(tmp_path / "out", write(tmp_path / "a.txt", "a b"), "--field=messages=m")


def test_other_fields_are_other_data(tmp_path):
    line = (*arguments(tmp_path, [{"q": "q", "a": "a", "b": "b"}], template()), "--field=prompt=q")
    assert prepared(*line, "--field=response=a")["summary"]["unused_fields"] == ["b"]
    assert "holds other data" in invoke(*line, "--field=response=b").stderr


def test_gaps_in_later_records_are_reported(tmp_path):
    records = [{"prompt": "q", "completion": "a"}, {"prompt": "", "completion": "a", "hint": "h"}]
    line = arguments(tmp_path, records, template())
    for index in (prepared(*line), prepared(*line)):
        assert index["summary"]["unused_fields"] == ["hint"]
        assert index["notes"] == {"empty_message": {"count": 1, "first": f"{line[1]}:2"}}


def test_calls_listed_as_messages_are_one_turn(tmp_path):
    calls = [{"role": "tool_call", "content": json.dumps({"name": name})} for name in "fg"]
    record = [*chat("q", "a"), *calls, {"role": "tool_response", "content": [{"text": "x", "score": 1}]}]
    assert rendered(tmp_path, record, tool_template()) == 'U:q;A:«a[f{}][g{}]$»T:[{"text": "x", "score": 1}];'


def test_messages_in_a_json_column(tmp_path):
    target, _, *option = arguments(tmp_path, [], tool_template())
    cells = pa.array(map(json.dumps, tool_chat({"x": None})), pa.json_())
    parquet.write_table(
        pa.table({"messages": pa.ListArray.from_arrays([0, 4], cells)}), tmp_path / "a.parquet"
    )
    prepared(target, tmp_path / "a.parquet", *option)
    assert '«[f{"x": null}]' in masked(target)


def test_each_line_of_qianfan_data_is_one_conversation(tmp_path):
    turns = [{"system": "s", "prompt": "q", "response": "a", "weight": 0}, {"prompt": "r", "response": "b"}]
    _, _, *option = arguments(tmp_path, [], template())
    lines = prepared(tmp_path / "lines", write(tmp_path / "a.jsonl", jsonl([turns, turns])), *option)
    assert (lines["documents"]["train"], masked(tmp_path / "lines").count("«")) == (2, 2)
    assert masked(tmp_path / "lines").count("«b") == 2
    array = prepared(tmp_path / "array", write(tmp_path / "a.json", json.dumps([turns[1]] * 3)), *option)
    assert array["documents"]["train"] == 3


def test_a_template_in_a_json_file(tmp_path):
    file = write(tmp_path / "chat_template.json", json.dumps({"chat_template": "T" + template()}))
    prepared(*arguments(tmp_path, [chat("q", "a")], template()), "--chat-template", file)
    assert masked(tmp_path / "out").startswith("TU:q;")


def test_a_missing_sentencepiece_library_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "sentencepiece", None)
    model = write(tmp_path / "model/tokenizer.model", "x").parent
    assert "install sentencepiece" in refused(
        tmp_path / "out", write(tmp_path / "a.txt", "a"), "--tokenizer", model
    )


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
    options = ("--encoding", "gbk") if name.endswith(".txt") else ()
    prepared(tmp_path / "out", write(tmp_path / "in" / name, content).parent, *options)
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
    data, prompt = Data(path=str(tmp_path / "out"), long_records="truncate"), len("U:q;A:")
    assert split_problems(data, family="llama", sequence_length=prompt) == []
    [problem] = split_problems(data, family="llama", sequence_length=prompt - 1)
    assert "cuts off every answer" in problem
