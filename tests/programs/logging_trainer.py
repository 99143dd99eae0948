"""A Trainer script that logs to TensorBoard. DIE: the training and the step at which it dies, as `0-14`."""

import os
import signal
import sys

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def forward(self, inputs, labels):
        return {"loss": (self.layer(inputs) - labels).square().mean()}


class Fault(TrainerCallback):
    def on_step_begin(self, _args, state, _control, **_):
        if os.environ.get("DIE") == f"{number}-{state.global_step}":
            os.kill(os.getpid(), signal.SIGKILL)


for number in range(2 if "two" in sys.argv else 1):
    set_seed(number)
    data = [{"inputs": item, "labels": item[:1]} for item in torch.randn(12, 8)]
    arguments = TrainingArguments(
        f"out/{number}",
        max_steps=16,
        per_device_train_batch_size=2,
        logging_steps=1,
        save_steps=8,
        eval_strategy="steps",
        eval_steps=5,
        report_to="tensorboard",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(Regression(), arguments, train_dataset=data, eval_dataset=data, callbacks=[Fault()])
    trainer.train()
    trainer.evaluate(metric_key_prefix="test")
