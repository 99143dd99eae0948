"""The released translation tables work on top of the catalog, in linear time."""

import pytest
from contract.config.chinese import HOT, PROBLEMS
from contract.config.deepspeed_keys import ELSEWHERE
from slurm.chinese import SUBMISSION
from trainer.chinese import TRAINER

from contract.config.amend import FIXED
from contract.language import Book, piecewise
from contract.messages import Message, localize


@pytest.mark.parametrize(
    ("book", "message"),
    [
        (PROBLEMS, Message("config.invalid_value", value="3", why=Message("validation.dict_type"))),
        (SUBMISSION, Message("submit.local_workers", count=1, command="true")),
        (SUBMISSION, Message("errors.warning", what=Message("check.default_rate", rate=0.003))),
        (TRAINER, Message("fit.fits", size=4, peak=1.5, rate=12345.0)),
        (HOT, Message("live_settings.setting_syntax", setting="lr")),
    ],
)
def test_books_translate_messages_and_their_plain_text(book, message):
    assert (
        book.chinese(message) == book.told(str.__str__(message), "zh") == localize(message, "zh") != message
    )
    assert book.told(message, "en") == message


def test_reason_tables_keep_their_shape():
    assert FIXED["run.seed"] == Message("config.fixed_data_order")
    assert ELSEWHERE["seed"] == "[run] seed"
    assert ELSEWHERE["tensor_parallel"] == "nothing: tensor parallelism is not supported"


@pytest.mark.parametrize("clauses", [25, 2000])
def test_work_is_proportional_to_the_number_of_clauses(clauses):
    text, sizes = "; ".join(f"rank {number} failed" for number in range(clauses)), []

    def unknown(part):
        sizes.append(len(part))
        assert len(sizes) <= 3 * clauses
        return piecewise(part, unknown)

    assert piecewise(text, unknown) == text
    assert sum(sizes) < 7 * len(text)


def test_deeply_nested_text_does_not_overflow_the_stack():
    text = "a: b; " * 2000
    assert Book({"{a}: {b}": "{a}：{b}", "{a} {b} {c} {d} end": "完"}).chinese(text) == text


def test_the_most_specific_template_wins_and_foreign_text_is_kept():
    book = Book(
        {
            "{a} is set": "已设 {a}",
            "{a} is set: {why}": "已设 {a}：{why}",
            "no way": "没有路",
            "{a}: {b}": "{a}：{b}",
        }
    )
    assert book.chinese("x is set: no way") == "已设 x：没有路"
    assert book.chinese("x is set; no way") == "已设 x；没有路"
    assert book.chinese("eth0: no way") == "eth0：没有路"
    assert book.chinese("sbatch: error: it is full") == "sbatch: error: it is full"
    assert book.chinese("no way; nobody knows") == "没有路；nobody knows"
    whole = {"a; b": "甲乙", "c": "丙"}
    assert piecewise("a; b; c", lambda part: whole.get(part, part)) == "甲乙；丙"
