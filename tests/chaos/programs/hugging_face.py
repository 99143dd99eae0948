"""A Trainer script that does not resume by itself: hugging_face.py STEPS SAVE_STEPS."""

import os
import sys

import steps
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Record(TrainerCallback):
    def on_step_begin(self, _args, state, _control, model, **_):
        steps.record(state.global_step, model)


total, save_steps = map(int, sys.argv[1:])
torch.manual_seed(0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (56, 8))]
model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2))
arguments = TrainingArguments(
    "out/model",
    max_steps=total,
    save_steps=save_steps,
    save_total_limit=2,
    per_device_train_batch_size=4,
    use_cpu=True,
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to=[],
)
Trainer(model, arguments, train_dataset=data, callbacks=[Record()]).train()
steps.record(total, model)
torch.distributed.barrier()
os._exit(0)  # as in keep.py
