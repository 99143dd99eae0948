"""From a JSONL file to ten steps: masks and losses agree with the Hugging Face Trainer on unpacked conversations."""

import json
import random

import pytest
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Trainer,
    TrainingArguments,
)
from typer.testing import CliRunner

from ciuic.cli.trainer.app import app
from ciuic.config import read_resolved
from ciuic.trainer.data.corpora import open_split, order_of
from tests.trainer.tiny_published import TEXT, model_folder

pytestmark = pytest.mark.train
STEPS, BATCH, RATE = 10, 4, 3e-3
# The model's template has no generation markers. transformers needs them, so it gets this equivalent.
MARKED = (
    "{% for turn in messages %}<|im_start|>{{ turn.role }}\n{% if turn.role == 'assistant' %}"
    "{% generation %}{{ turn.content }}<|im_end|>{% endgeneration %}{% else %}{{ turn.content }}<|im_end|>{% endif %}"
    "{{ '\\n' }}{% endfor %}"
)


def conversations():
    chance = random.Random(0)
    return [
        [
            {"role": role, "content": " ".join(chance.choices(TEXT.split(), k=chance.randint(1, 6)))}
            for role in ["system"] * (number % 3 == 0) + ["user", "assistant"] * (1 + number % 2)
        ]
        for number in range(40)
    ]


def examples_of(tokenizer):
    """The conversations as transformers tokenizes and masks them, keyed by the inputs that have a label after them."""
    found = {}
    for messages in conversations():
        encoded = tokenizer.apply_chat_template(
            messages, chat_template=MARKED, return_assistant_tokens_mask=True
        )
        ids = encoded["input_ids"]
        labels = [token if on else -100 for token, on in zip(ids, encoded["assistant_masks"], strict=True)]
        found[tuple(ids[:-1])] = {"input_ids": ids, "labels": labels}
    return found


def records_in(reader, numbers):
    for number in numbers:
        inputs, labels, _, records = reader.sample(number)
        for record in range(1, records.max() + 1):
            yield tuple(inputs[records == record].tolist()), labels[records == record].tolist()


def reference(model, tokenizer, steps, held_out, output):
    """The Trainer's log lines and validation loss; one item of its data set is the examples of one step."""
    pad = DataCollatorForSeq2Seq(tokenizer)
    arguments = TrainingArguments(
        output_dir=output,
        max_steps=len(steps),
        per_device_train_batch_size=1,
        train_sampling_strategy="sequential",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        logging_steps=1,
        save_strategy="no",
        remove_unused_columns=False,
        use_cpu=True,
        disable_tqdm=True,
    )
    network = AutoModelForCausalLM.from_pretrained(model)
    trainer = Trainer(network, arguments, data_collator=lambda items: pad(items[0]), train_dataset=steps)
    trainer.train()
    return trainer.state.log_history[: len(steps)], trainer.evaluate([held_out])["eval_loss"]


@pytest.mark.parametrize(
    ("family", "stage"),
    [
        ("llama", 2),
        pytest.param("qwen3", 3, marks=pytest.mark.slow),
        pytest.param("deepseek_v3", 1, marks=pytest.mark.slow),
    ],
)
def test_masks_and_losses_agree(bench, tmp_path, family, stage):
    model = model_folder(tmp_path / "model", family, initializer_range=0.1, tie_word_embeddings=True)
    source, data = tmp_path / "chat.jsonl", str(tmp_path / "data")
    source.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in conversations()))
    options = ["--source", str(source), "--tokenizer", str(model), "--validation", "0.2"]
    prepared = CliRunner().invoke(app, ["prepare-data", data, *options])
    assert prepared.exit_code == 0, prepared.output
    run = bench(
        shape={"init_from": str(model)},
        run={"steps": STEPS},
        data={"path": data, "evaluate_interval_steps": STEPS},
        batch={"global_batch_size": BATCH, "micro_batch_size": 1, "sequence_length": 160},
        optimizer={"lr": RATE, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.0},
        schedule={"kind": "constant", "warmup": 0},
        precision={"dtype": "fp32"},
        deepspeed={"zero_stage": stage},
        checkpoint={"interval_steps": STEPS},
    )
    run.train()
    config, tokenizer = read_resolved(run.run.config), AutoTokenizer.from_pretrained(model)
    train, validation = (open_split(config, split, None) for split in ("train", "validation"))
    examples, held = examples_of(tokenizer), dict(records_in(validation, range(validation.samples)))
    labels = dict(records_in(train, range(train.samples))) | held
    assert labels == {key: example["labels"][1:] for key, example in examples.items()}

    order, ours = order_of(config, train, ()), run.steps(1)
    taken = [map(order.sample, range(step * BATCH, (step + 1) * BATCH)) for step in range(STEPS)]
    steps = [[examples[key] for key, _ in records_in(train, numbers)] for numbers in taken]
    assert min(map(len, steps)) > BATCH, "samples hold several conversations"
    theirs, val_loss = reference(model, tokenizer, steps, [examples[key] for key in held], tmp_path / "out")
    for key in ("loss", "grad_norm"):
        assert [row[key] for row in ours] == pytest.approx([row[key] for row in theirs], abs=1e-4)
    assert ours[-1]["val_loss"] == pytest.approx(val_loss, abs=1e-4)
