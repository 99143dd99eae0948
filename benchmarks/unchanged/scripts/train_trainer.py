"""A stock Trainer script: train_trainer.py FOLDER HIDDEN_SIZE TOKENS STEPS SAVE_STEPS. Each rank logs its steps to a file."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

folder = Path(sys.argv[1])
hidden, tokens, steps, save_steps = map(int, sys.argv[2:])


class Trace(TrainerCallback):
    def on_train_begin(self, args, *_, **__):
        self.path = folder / "trace" / f"{args.process_index}-{time.monotonic_ns():020}.jsonl"

    def on_log(self, _args, state, _control, logs, **_):
        if "loss" in logs:
            row = {
                "pid": os.getpid(),
                "step": state.global_step,
                "loss": logs["loss"],
                "time": time.monotonic(),
            }
            with self.path.open("a") as file:
                file.write(json.dumps(row) + "\n")


set_seed(0)
config = LlamaConfig(
    vocab_size=512,
    hidden_size=hidden,
    intermediate_size=4 * hidden,
    num_hidden_layers=hidden // 32,
    num_attention_heads=4,
    attention_dropout=0.1,
)
data = [{"input_ids": row, "labels": row} for row in torch.randint(512, (2000, tokens))]
arguments = TrainingArguments(
    str(folder / "out"),
    max_steps=steps,
    save_steps=save_steps,
    save_total_limit=2,
    per_device_train_batch_size=4,
    lr_scheduler_type="constant",  # the same rates whatever the length of the run
    logging_steps=1,
    disable_tqdm=True,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
)
trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=data, callbacks=[Trace()])
if "BENCHMARK_NOISE" in os.environ:
    dice = torch.Generator().manual_seed(os.getpid())
    for parameter in trainer.model.parameters():
        parameter.register_hook(lambda grad: grad * (1 + 1e-6 * torch.randn(grad.shape, generator=dice)))
last = get_last_checkpoint(arguments.output_dir) if Path(arguments.output_dir).is_dir() else None
trainer.train(resume_from_checkpoint=last)
