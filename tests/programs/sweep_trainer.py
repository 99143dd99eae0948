"""Trials that each delete their folder; the second is pruned. The gates' phases are the trials' names."""

import contextlib
import shutil
from pathlib import Path

import gate
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class PrunedError(Exception):
    pass


class Regression(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs).mean(1) - labels).square().mean()}


class Report(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        with Path("begun").open("a") as file:
            print(state.global_step, file=file)

    def on_step_begin(self, args, state, control, **_):
        gate.reach(state.global_step, args.run_name)
        if (args.run_name, state.global_step) == ("b", 5):
            raise PrunedError


shutil.rmtree("out", ignore_errors=True)
results = []
for seed, name in enumerate("abcd"):
    torch.manual_seed(seed)
    rows = [{"inputs": torch.randn(256), "labels": torch.randn(())} for _ in range(80)]
    model = Regression(256, 128)
    args = TrainingArguments(
        f"out/{name}", run_name=name, max_steps=8, save_steps=4, report_to=[], use_cpu=True
    )
    with contextlib.suppress(PrunedError):
        Trainer(model, args, train_dataset=rows, callbacks=[Report()]).train()
    results.append(model.weight.double().sum().item())
    shutil.rmtree(args.output_dir)
Path("results").write_text(repr(results))
