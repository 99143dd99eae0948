"""Fine-tuning throughput beside TRL's SFTTrainer, both with packing: same weights, conversations and optimizer.

    python -P benchmarks/finetune.py [--tries 3] [--steps 8]      # writes its table into docs/benchmarks.md

Each trainer renders, masks and packs the JSONL file itself, in a process of its own with one thread. First both take
ten steps over a few conversations, all of them in every step so that their order does not matter: the losses must
agree. TRL runs without gradient checkpointing and without DeepSpeed, which would both slow it down here.
"""

import argparse
import importlib.metadata
import importlib.util
import json
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.document import put

VOCABULARY, WIDTH, LAYERS = 8192, 256, 4
RATE, TOLERANCE, ACCUMULATION = 3e-4, 1e-3, 2
SPECIAL = ["<pad>", "<end>", "<user>", "<assistant>"]
TEMPLATE = (
    "{% for turn in messages %}<{{ turn.role }}>{% if turn.role == 'assistant' %}"
    "{% generation %}{{ turn.content }}<end>{% endgeneration %}{% else %}{{ turn.content }}<end>{% endif %}"
    "{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
)


@dataclass(frozen=True, kw_only=True)
class Case:
    """What both trainers are given. `full_batch`: every step takes all conversations."""

    model: Path
    source: Path
    length: int
    steps: int
    full_batch: bool = False


class Step(NamedTuple):
    """When a step ended, its loss, and the tokens without padding so far."""

    time: float
    loss: float
    useful: int


def write_model(path: Path) -> None:
    """A Llama with random weights, and a tokenizer with one token per word."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = [*SPECIAL, *(f"w{number}" for number in range(VOCABULARY - len(SPECIAL)))]
    tokenizer = Tokenizer(models.WordLevel({word: at for at, word in enumerate(words)}, unk_token=words[0]))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(SPECIAL)
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token=words[0], eos_token=words[1], chat_template=TEMPLATE
    ).save_pretrained(path)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=3 * WIDTH,
        num_hidden_layers=LAYERS,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=1 << 15,
    )
    LlamaForCausalLM(config).save_pretrained(path)


def write_data(case: Case, count: int) -> None:
    """Conversations of one or two exchanges with log-normal lengths, as JSONL and prepared for ciuic."""
    from ciuic.cli.trainer.app import app

    chance = random.Random(0)

    def turn(role: str, typical: float) -> dict[str, str]:
        size = min(case.length // 4 - 2, 1 + int(typical * chance.lognormvariate(0, 0.7)))
        return {"role": role, "content": " ".join(f"w{chance.randrange(4000)}" for _ in range(size))}

    with case.source.open("w", encoding="utf-8") as file:
        for _ in range(count):
            turns = [("user", case.length / 24), ("assistant", case.length / 12)] * chance.randint(1, 2)
            print(json.dumps({"messages": [turn(*each) for each in turns]}), file=file)
    options = ["--source", str(case.source), "--tokenizer", str(case.model), "--validation", "0"]
    if app(["prepare-data", str(case.source.with_suffix("")), *options], standalone_mode=False):
        raise RuntimeError("prepare-data failed")


def config_of(case: Case) -> Any:
    """The recipe of this case, with TRL's optimizer settings."""
    from ciuic.config import parse

    batch = {"global_batch_size": ACCUMULATION, "micro_batch_size": 1, "sequence_length": case.length}
    recipe = {
        "run": {"epochs": 1},
        "job": {"ranks_per_node": 1},
        "model": {"init_from": str(case.model)},
        "data": {"path": str(case.source.with_suffix(""))},
        "batch": batch,
        "optimizer": {"lr": RATE, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.0},
        "schedule": {"kind": "constant"},
        "precision": {"dtype": "fp32"},
        "deepspeed": {"zero_stage": 0},
        "checkpoint": {"interval_steps": 100_000},
    }
    if case.full_batch:
        batch["global_batch_size"] = parse(recipe, source="benchmark", bases=()).run.epoch_samples
    return parse(recipe | {"run": {"steps": case.steps}}, source="benchmark", bases=())


def ciuic(case: Case) -> list[Step]:
    """The trainer as a worker runs it; a step ends when its metrics are written."""
    from ciuic.config import dump
    from ciuic.trainer import preload  # noqa: F401
    from ciuic.trainer.main import main as train
    from ciuic.trainer.metrics import Metrics

    steps: list[Step] = []
    write = Metrics.write

    def timed(self: Any, progress: Any, outcome: Any, *rest: Any, **named: Any) -> None:
        write(self, progress, outcome, *rest, **named)
        useful = outcome.useful_tokens + (steps[-1].useful if steps else 0)
        steps.append(Step(time.perf_counter(), outcome.loss, useful))

    Metrics.write = timed  # type: ignore[method-assign]
    with tempfile.TemporaryDirectory() as folder:
        recipe = Path(folder) / "run.toml"
        recipe.write_text(dump(config_of(case)), encoding="utf-8")
        if code := train(["--config", str(recipe), "--run-dir", folder]):
            raise RuntimeError(f"the trainer exited with {code}")
    return steps


def trl(case: Case) -> list[Step]:
    """SFTTrainer with packing and loss on the assistant's tokens; a step ends when it is logged."""
    import torch
    from datasets import Dataset  # type: ignore[import-untyped]
    from transformers import PrinterCallback, TrainerCallback
    from trl import SFTConfig, SFTTrainer

    steps: list[Step] = []

    class Timed(TrainerCallback):  # type: ignore[misc]
        def on_log(self, *_: Any, logs: Any, **__: Any) -> None:
            if "loss" in logs:
                steps.append(Step(time.perf_counter(), float(logs["loss"]), int(logs["num_tokens"])))

    rows = [json.loads(line) for line in case.source.read_text(encoding="utf-8").splitlines()]
    settings = SFTConfig(
        output_dir=str(case.model.parent / "trl"),
        packing=True,
        assistant_only_loss=True,
        max_length=case.length,
        max_steps=case.steps,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=len(rows) if case.full_batch else ACCUMULATION,
        learning_rate=RATE,
        lr_scheduler_type="constant",
        activation_checkpointing=False,
        bf16=False,
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = SFTTrainer(
        str(case.model), settings, train_dataset=Dataset.from_list(rows), callbacks=[Timed()]
    )
    trainer.remove_callback(PrinterCallback)
    torch.set_num_threads(1)  # accelerate changes it
    trainer.train()
    if trainer.model.is_gradient_checkpointing:
        raise RuntimeError("TRL recomputed activations, so the comparison is unfair")
    return steps


def in_child(work: Callable[..., Any], *arguments: Any) -> Any:
    """The result of this call in a process of its own."""
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
        return pool.submit(work, *arguments).result()


def loss_difference(case: Case) -> float:
    """The largest difference between the two trainers' losses; too large a one ends the benchmark."""
    ours, theirs = ([step.loss for step in in_child(arm, case)] for arm in (ciuic, trl))
    difference: float = max(abs(one - other) for one, other in zip(ours, theirs, strict=True))
    if not difference <= TOLERANCE:
        raise SystemExit(f"the losses differ:\nciuic {ours}\nTRL   {theirs}")
    return difference


def speeds(case: Case, tries: int) -> tuple[float, float]:
    """Median useful tokens per second of ciuic and TRL, without the first step. They take turns at going first."""
    found: dict[Any, list[float]] = {ciuic: [], trl: []}
    for number in range(tries):
        for arm in (trl, ciuic) if number % 2 else (ciuic, trl):
            first, *_, last = in_child(arm, case)
            found[arm].append((last.useful - first.useful) / (last.time - first.time))
    return statistics.median(found[ciuic]), statistics.median(found[trl])


def measure(folder: Path, *, tries: int, steps: int, length: int) -> str:
    """The section for docs/benchmarks.md."""
    small = Case(model=folder / "model", source=folder / "few.jsonl", length=128, steps=10, full_batch=True)
    large = Case(model=small.model, source=folder / "many.jsonl", length=length, steps=steps)
    in_child(write_model, small.model)
    in_child(write_data, small, 12)
    in_child(write_data, large, 1000)
    difference = loss_difference(small)
    ours, theirs = speeds(large, tries)
    return (
        f"`python -P benchmarks/finetune.py --tries {tries} --steps {steps} --length {length}`: a Llama with {LAYERS} "
        f"layers of width {WIDTH} and {VOCABULARY} tokens, fp32, one CPU thread; medians. Useful tokens exclude "
        f"padding. Over {small.steps} steps the losses differ by at most {difference:.0e}.\n\n"
        "| trainer | useful tokens/s | ratio |\n|---|---|---|\n"
        f"| ciuic | {ours:.0f} | {ours / theirs:.2f} |\n"
        f"| TRL {importlib.metadata.version('trl')} `SFTTrainer`, packing on | {theirs:.0f} | 1.00 |"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and write."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--steps", type=int, default=8, help="at least 2: the first is not timed")
    parser.add_argument("--length", type=int, default=1024, help="sequence length; the default is TRL's")
    parser.add_argument("--dry", action="store_true", help="print the table, leave docs/benchmarks.md alone")
    given = parser.parse_args(arguments)
    if importlib.util.find_spec("trl") is None:
        raise SystemExit("TRL is not installed; `make setup` installs it")
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", DS_ACCELERATOR="cpu", HF_HUB_OFFLINE="1")
    import transformers.modeling_utils  # noqa: F401 - once, for all child processes

    with tempfile.TemporaryDirectory() as folder:
        text = measure(Path(folder), tries=given.tries, steps=given.steps, length=given.length)
    print(text)
    if not given.dry:
        put("finetune", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
