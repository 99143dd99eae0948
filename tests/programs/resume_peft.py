"""Trainer with LoRA under ZeRO, whose resume demands every weight, as transformers does before 4.38."""

import os
from pathlib import Path

import torch
import transformers
from loop_faults import OPTIONS, STEPS, begins, ends, import_deepspeed, reach
from peft import LoraConfig, get_peft_model

import_deepspeed()
load = transformers.trainer.deepspeed_load_checkpoint
transformers.trainer.deepspeed_load_checkpoint = lambda engine, path, **_: load(engine, path)


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.head = torch.nn.Linear(256, 128), torch.nn.Linear(128, 8)

    def forward(self, inputs):
        return {"loss": self.head(self.layer(inputs)).square().mean()}


class Report(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        begins(state.global_step)

    def on_step_end(self, args, state, control, **_):
        reach(state.global_step)


model = get_peft_model(Regression(), LoraConfig(target_modules=["layer"]))
model.head.requires_grad_(Path("train-head").exists())
zero = {"stage": 3 if "zero3" in OPTIONS else 2, "reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5}
settings = {
    "train_micro_batch_size_per_gpu": "auto",
    "fp16": {"enabled": False},
    "zero_optimization": zero,
    "optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}},
}
arguments = transformers.TrainingArguments(
    output_dir="out",
    max_steps=STEPS,
    save_steps=10,
    warmup_steps=2,
    deepspeed=settings,
    report_to=[],
    remove_unused_columns=False,
    disable_tqdm=True,
)
data = [{"inputs": row} for row in torch.randn(8 * STEPS * int(os.environ["WORLD_SIZE"]), 256)]
transformers.Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Report()]).train()
ends(model.parameters())
