"""A Trainer of 6 steps with a checkpoint at 3, whose gates lie between the end of a step and its log.

Each line of the file `losses` is a step and its loss as the Trainer logged them.
"""

from pathlib import Path

import gate
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Regression(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Gates(TrainerCallback):
    def on_step_begin(self, _args, state, _control, **_):
        gate.reach(state.global_step)

    def on_step_end(self, _args, state, _control, **_):
        gate.reach(state.global_step, "log")

    def on_log(self, _args, state, _control, logs, **_):
        if "loss" in logs:
            with Path("losses").open("a") as file:
                print(state.global_step, logs["loss"], file=file)


torch.manual_seed(0)
arguments = TrainingArguments(
    "out", max_steps=6, save_steps=3, logging_steps=1, use_cpu=True, report_to=[], disable_tqdm=True
)
data = [{"x": row} for row in torch.randn(64, 4)]
Trainer(Regression(4, 1), arguments, train_dataset=data, callbacks=[Gates()]).train()
