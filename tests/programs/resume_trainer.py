"""A Trainer script with two trainings. It refuses a non-empty folder, and DIE names where it is killed."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

ZERO = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 2}}
options = set(sys.argv[1:])
rank = int(os.environ.get("RANK", "0"))
if "deepspeed" in options:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile


def reach(place):
    if os.environ.get("LAUNCHER_DIES") == place and rank == 0:
        launcher = os.getppid()
        os.kill(launcher, signal.SIGKILL)
        while os.getppid() == launcher:
            time.sleep(0.01)
    if os.environ.get("DIE") == place and rank == int(os.environ.get("WORLD_SIZE", "1")) - 1:
        os.kill(os.getpid(), signal.SIGKILL)


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(256, 128)

    def forward(self, inputs, labels):
        return {"loss": (self.layer(inputs).mean(1) - labels).square().mean()}


class Custom(Trainer):
    def train(self):
        return super().train(resume_from_checkpoint=os.environ.get("NAMED"))

    def _save_rng_state(self, output_dir):
        place = f"{self.args.run_name}-save-{self.state.global_step}"
        while rank and os.environ.get("DIE") == place and not Path(output_dir, "trainer_state.json").exists():
            time.sleep(0.01)  # rank 0 finishes, so the folder looks complete
        reach(place)
        super()._save_rng_state(output_dir)


class Report(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        reach(f"{args.run_name}-step-{state.global_step}")

    def on_train_begin(self, args, state, control, **_):
        os.write(1, f"{args.run_name} rank {rank} begins at {state.global_step}\n".encode())

    def on_train_end(self, args, state, control, model, lr_scheduler, **_):
        facts = f"rate {lr_scheduler.get_last_lr()[0]:.6f}, weights {model.layer.weight.sum().item():.6f}"
        os.write(1, f"{args.run_name} rank {rank} ends at {state.global_step}, {facts}\n".encode())


torch.manual_seed(0)
data = [{"inputs": row, "labels": row.sum()} for row in torch.randn(512, 256)]
if rank == 0 and Path("out").exists() and os.listdir("out") and "stamped" not in options:  # noqa: PTH208
    raise SystemExit("out is not empty")
for name in ("first", "second") if "twice" in options else ("first",):
    arguments = TrainingArguments(
        output_dir=f"out/{time.time_ns()}"[:16] if "stamped" in options else "out",
        run_name=name,
        max_steps=20,
        save_steps=5,
        save_total_limit=None if "twice" in options else 1,
        save_only_model="model-only" in options,
        deepspeed=ZERO if "deepspeed" in options else None,
        use_cpu="deepspeed" not in options,
        ddp_backend="gloo" if "RANK" in os.environ else None,
        report_to=[],
        disable_tqdm=True,
    )
    torch.manual_seed(0)
    Custom(model=Regression(), args=arguments, train_dataset=data, callbacks=[Report()]).train()
