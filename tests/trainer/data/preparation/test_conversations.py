"""Published tokenizers, conversation layouts and loss masks."""

import json

import pyarrow as pa
import pytest
from pyarrow import parquet
from tokenizers import Tokenizer, processors

from ciuic.config.sections.data import Corpus, Data
from tests.trainer.data.preparation.support import (
    chat,
    invoke,
    jsonl,
    masked,
    prepared,
    refused,
    tokens,
    write,
)
from tests.trainer.tiny_published import END, PAD, START, TEMPLATE, tokenizer_folder


def template(
    answer="{{ m.content }}$", prompt="A:", other="{{ m.role[0] | upper }}:{{ m.content }};", after=""
):
    """A compact chat template; `$` stands for the end-of-turn token."""
    return (
        f"{{% for m in messages %}}{{% if m.role == 'assistant' %}}A:{answer}{{% else %}}{other}{{% endif %}}"
        f"{{% endfor %}}{{% if add_generation_prompt %}}{prompt}{{% else %}}{after}{{% endif %}}"
    ).replace("$", END)


def arguments(tmp_path, records, source):
    model = tokenizer_folder(tmp_path / "model", template=source, text="")
    return tmp_path / "out", write(tmp_path / "a.jsonl", jsonl(records)), "--tokenizer", model


def rendered(tmp_path, record, source):
    prepared(*arguments(tmp_path, [record], source))
    return masked(tmp_path / "out").replace(END, "$")


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"messages": chat("same", "same", "A:x", "好")}, "U:same;A:«same$»U:A:x;A:«好$»"),
        (chat([{"type": "text", "text": "q"}], " a ", "more"), "U:q;A:« a $»U:more;"),
        ({"messages": json.dumps(chat("q", "a"))}, "U:q;A:«a$»"),
        (
            {
                "system": "s",
                "conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}],
            },
            "S:s;U:q;A:«a$»",
        ),
        (
            {"instruction": "q", "input": "i", "output": "a", "history": [["h", "b"]], "text": "x"},
            "U:h;A:«b$»U:q\ni;A:«a$»",
        ),
        ({"prompt": "q", "completion": 0}, "U:q;A:«0$»"),
        ({"prompt": chat("q", "a", "r"), "completion": chat("", "b")[1:]}, "U:q;A:a$U:r;A:«b$»"),
    ],
)
def test_layouts(tmp_path, record, expected):
    assert rendered(tmp_path, record, template()) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (template(" {{ m.content | trim }}\n$\n"), "U:q;A:« a\n$»\nU:r;A:« b\n$»\n"),
        (template(prompt=""), "U:q;A:«a $»U:r;A:«b$»"),
        (template(after="A:"), "U:q;A:«a $»U:r;A:«b$»A:"),
        (template("{{ m.content }}" + PAD, after="$"), f"U:q;A:«a {PAD}»U:r;A:«b{PAD}»$"),
        ("{{ messages | length }}" + template(), "4U:q;A:«a $»U:r;A:«b$»"),
        (template("{% generation %}{{ m.content }}{% endgeneration %}$"), "U:q;A:«a $»U:r;A:«b$»"),
        (template("{{ m.content | trim }}\n"), "U:q;A:«a»\nU:r;A:«b$»"),
    ],
    ids=["trims", "no-prompt", "always-prompts", "own-end", "unstable-prefix", "end-unmarked", "no-end"],
)
def test_template_styles(tmp_path, source, expected):
    assert rendered(tmp_path, chat("q", "a ", "r", "b"), source) == expected


ANSWER = "{{ m.content.rpartition('</think>')[2] | trim }}$"
REASONING = {
    "dropped": template(ANSWER, prompt="A:<think>\n"),
    "closed": template("</think>" + ANSWER, prompt="A:</think>"),
    "last-turn-only": template(
        "{% if loop.last %}<think>\n{{ m.reasoning_content or m.content.rpartition('</think>')[0][7:] | trim }}"
        "\n</think>\n\n{% endif %}" + ANSWER
    ),
    "marked-answer-only": template(
        "{% set parts = m.content.rpartition('\n') %}{{ parts[0] + parts[1] }}"
        "{% generation %}{{ parts[2] }}${% endgeneration %}"
    ),
    "marked": template("{% generation %}" + ANSWER + "{% endgeneration %}"),
}


@pytest.mark.parametrize("style", REASONING)
@pytest.mark.parametrize(("inline", "reasoning"), [(True, "why"), (False, "why"), (True, "")])
def test_reasoning_is_kept_in_every_turn(tmp_path, style, inline, reasoning):
    answer = f"<think>\n{reasoning}\n</think>\n\na"
    turns = chat("q", answer)
    if not inline:
        turns[1] |= {"content": "a", "reasoning_content": reasoning}
    assert rendered(tmp_path, turns * 2, REASONING[style]) == f"U:q;A:«{answer}$»" * 2


def test_the_empty_think_block_that_a_model_must_generate_is_supervised(tmp_path):
    text = rendered(tmp_path, chat("q", "a", "r", "b"), REASONING["last-turn-only"])
    assert text == "U:q;A:«a$»U:r;A:«<think>\n\n</think>\n\nb$»"


def tool_chat(values):
    call = {
        "role": "assistant",
        "content": None,
        "tool_calls": [{"function": {"name": "f", "arguments": values}}],
    }
    return [*chat("q"), call, {"role": "tool", "content": "7"}, {"role": "assistant", "content": "a"}]


def tool_template(values="c.function.arguments | tojson"):
    return template(
        "{{ m.content }}{% for c in m.tool_calls %}[{{ c.function.name }}{{ " + values + " }}]{% endfor %}$"
    )


@pytest.mark.parametrize(
    "source", [tool_template(), tool_template("'' + c.function.arguments")], ids=["object", "string"]
)
def test_tool_calls_are_supervised_and_results_are_not(tmp_path, source):
    expected = 'U:q;A:«[f{"x": 1}]$»T:7;A:«a$»'
    assert rendered(tmp_path / "openai", tool_chat('{"x": 1}'), source) == expected
    turns = {
        "human": "q",
        "function_call": '{"name": "f", "arguments": {"x": 1}}',
        "observation": "7",
        "gpt": "a",
    }
    record = {"conversations": [{"from": role, "value": value} for role, value in turns.items()]}
    assert rendered(tmp_path / "sharegpt", record, source) == expected


def test_parquet_padding_stays_out_of_tool_calls(tmp_path):
    target, _, *option = arguments(tmp_path, [], tool_template())
    parquet.write_table(
        pa.table({"messages": [tool_chat({"x": 1}), tool_chat({"y": 2})]}), tmp_path / "a.parquet"
    )
    prepared(target, tmp_path / "a.parquet", *option)
    assert '[f{"y": 2}]' in masked(target)


@pytest.mark.parametrize(
    ("record", "source", "message"),
    [
        (tool_chat({}), template(), ":2: the chat template drops message 2 (tool_calls)"),
        (
            {"system": "rule", "messages": chat("q", "a")},
            template(other="{{ m.content if m.role == 'user' }}"),
            ":2: the chat template drops message 1 (system)",
        ),
        ([{"role": "narrator", "content": "x"}], template(), ":2: unknown role 'narrator'"),
        (chat([{"type": "image"}], "a"), template(), ":2: images, audio"),
        (chat("q", "a"), "{{ messages.pop() }}", "unsafe"),
        (chat("q", "a"), "", "need a chat template"),
    ],
)
def test_nothing_is_lost_silently(tmp_path, record, source, message):
    assert message in refused(*arguments(tmp_path, [chat("q", "a"), record], source))


def assert_equals_transformers(tmp_path, model):
    from transformers import AutoTokenizer

    marked = TEMPLATE.replace(
        "{{ turn.content }}" + END,
        "{% set body = turn.content + eos_token %}{% if turn.role == 'assistant' %}{% generation %}{{ body }}"
        "{% endgeneration %}{% else %}{{ body }}{% endif %}\n",
    )
    records = [chat("hello", "hello"), chat(" 1234 😀", "\n 好😀 ", "assistant\n", f"a {END} b  12345")]
    peer = AutoTokenizer.from_pretrained(model).apply_chat_template(
        records, chat_template=marked, return_assistant_tokens_mask=True
    )
    rows = zip(peer["input_ids"], peer["assistant_masks"], strict=True)
    expected = [token | flag << 31 for row in rows for token, flag in zip(*row, strict=True)]
    source = write(tmp_path / "a.jsonl", jsonl(records))
    for name, text in {"marked": marked, "plain": TEMPLATE}.items():
        prepared(
            tmp_path / name,
            source,
            "--tokenizer",
            model,
            "--chat-template",
            write(tmp_path / "t.jinja", text),
        )
        assert tokens(tmp_path / name) == expected
        assert (
            AutoTokenizer.from_pretrained(tmp_path / name).apply_chat_template(records)["input_ids"]
            == peer["input_ids"]
        )


def test_tokens_and_masks_equal_those_of_transformers(tmp_path):
    assert_equals_transformers(tmp_path, tokenizer_folder(tmp_path / "model"))


@pytest.mark.slow
def test_a_tokenizer_from_the_hub(tmp_path):
    assert_equals_transformers(tmp_path, "HuggingFaceTB/SmolLM2-135M-Instruct")


def test_bos_appears_once_and_stored_truncation_is_ignored(tmp_path):
    target, source, *option = arguments(tmp_path, [chat("q", "a")], START + template())
    tokenizer = Tokenizer.from_file(path := str(tmp_path / "model/tokenizer.json"))
    tokenizer.post_processor = processors.TemplateProcessing(f"{START} $A", special_tokens=[(START, 1)])
    tokenizer.enable_truncation(3)
    tokenizer.save(path)
    prepared(target, source, *option)
    assert masked(target) == f"{START}U:q;A:«a{END}»"
    write(source, jsonl([{"text": "plain"}, {"text": f"{START}plain{END}"}]))
    prepared(tmp_path / "text", source, "--tokenizer", target)
    assert masked(tmp_path / "text") == f"{START}plain{END}" * 2
    assert Data(corpora=[Corpus(path=str(target)), Corpus(path=str(tmp_path / "text"))]).missing() == []


def test_a_tokenizer_file(tmp_path):
    source, file = write(tmp_path / "a.txt", "hello"), tokenizer_folder(tmp_path / "model") / "tokenizer.json"
    assert prepared(tmp_path / "a", source, "--tokenizer", file)["tokenizer"]["end"] == 2
    file.with_name("tokenizer_config.json").unlink()
    assert prepared(tmp_path / "b", source, "--tokenizer", file)["tokenizer"]["end"] == 0
    assert (
        prepared(tmp_path / "c", source, "--tokenizer", file.parent, "--eos-token", START)["tokenizer"]["end"]
        == 1
    )
    assert "--eos-token" in refused(tmp_path / "d", source, "--tokenizer", file, "--eos-token", "nothing")
    assert "cannot be loaded" in refused(tmp_path / "d", source, "--tokenizer", source)


def test_an_end_of_turn_token_other_than_eos_is_recorded(tmp_path):
    index = prepared(*arguments(tmp_path, [chat("q", "a")], template("{{ m.content }}\n" + START)))
    assert (index["tokenizer"]["end"], index["tokenizer"]["end_of_turn"]) == (2, 1)


def test_gaps_of_a_template_are_reported(tmp_path):
    source = tool_template().replace(END, "{{ eos_token if m.content }}")
    record = {"messages": tool_chat({}), "tools": [{"name": "f"}]}
    assert ":1: the chat template drops the tool definitions" in refused(
        *arguments(tmp_path, [record], source)
    )
    assert set(prepared(*arguments(tmp_path, [tool_chat({})], source))["notes"]) == {"unclosed_turn"}


def test_summary(tmp_path):
    records = [chat("q", "\x1b"), chat("q", "a" * 20), chat("q" * 20, "a"), chat("q"), chat("q", "")]
    line = (*arguments(tmp_path, records, template()), "--max-length", 10)
    summary = prepared(*line)["summary"]
    expected = {"records": 2, "tokens": 18, "supervised_tokens": 6, "truncated": 1, "skipped_records": 3}
    assert {key: summary[key] for key in expected} == expected
    report = invoke(*line).stdout
    assert f"  - U:q;A:\n  + \\x1b{END}\n" in report
    assert f"no assistant answer: 2, the first at {tmp_path}/a.jsonl:4" in report
