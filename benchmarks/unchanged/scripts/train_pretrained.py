"""Full fine-tuning with a stock Trainer: train_pretrained.py FOLDER MODEL DEVICE TOKENS STEPS SAVE_STEPS.

Each process logs its steps to a file in FOLDER/trace.
"""

import json
import os
import sys
import time
from pathlib import Path

from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

folder, name, device = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
tokens, steps, save_steps = map(int, sys.argv[4:])
(folder / "trace").mkdir(parents=True, exist_ok=True)
clock = {}


class Trace(TrainerCallback):
    """It has no `on_save`, which would make the save a customized one for ciuic."""

    def on_train_begin(self, *_, **__):
        self.path = folder / "trace" / f"0-{time.monotonic_ns():020}.jsonl"
        if barrier := os.environ.get("BENCHMARK_BARRIER"):  # two jobs begin together
            Path(barrier, str(os.getpid())).touch()
            while len(list(Path(barrier).iterdir())) < 2:
                time.sleep(0.005)
        clock["logged"] = time.monotonic()

    def on_log(self, _args, state, _control, logs, **_):
        if "loss" in logs:
            previous, clock["logged"] = clock["logged"], time.monotonic()
            row = {
                "pid": os.getpid(),
                "step": state.global_step,
                "loss": logs["loss"],
                "time": clock["logged"],
                "seconds": clock["logged"] - previous,
            }
            with self.path.open("a") as file:
                file.write(json.dumps(row) + "\n")


heap = b"x" * int(os.environ.get("BENCHMARK_HEAP_BYTES", "0"))  # its pages are taken before steps are timed
del heap
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(name)
text = tokenizer(
    " ".join(f"Twice {n} is {2 * n}." for n in range(1000 + tokens // 4)), verbose=False
).input_ids
windows = (text[at : at + tokens] for at in range(0, 5000, 5))
data = [{"input_ids": row, "labels": row} for row in windows]
if device == "cpu":  # as without a launcher: DDP on one rank would only lengthen the steps
    os.environ.pop("LOCAL_RANK", None)
arguments = TrainingArguments(
    str(folder / "out"),
    max_steps=steps,
    save_steps=save_steps,
    per_device_train_batch_size=1,
    lr_scheduler_type="constant",
    logging_steps=1,
    disable_tqdm=True,
    use_cpu=device == "cpu",
    report_to=[],
)
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
trainer = Trainer(model, arguments, train_dataset=data, processing_class=tokenizer, callbacks=[Trace()])
last = get_last_checkpoint(arguments.output_dir) if Path(arguments.output_dir).is_dir() else None
trainer.train(resume_from_checkpoint=last)
