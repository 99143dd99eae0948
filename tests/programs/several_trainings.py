"""train.py FRAMEWORK SHAPE. The gates' phases are the trainings' names; `steps` lists every step that was begun."""

import json
import os
import shutil
import sys
import time
import uuid
from pathlib import Path

import gate
import torch

FRAMEWORK, SHAPE = sys.argv[1:]
RESULT, STEPS = Path("result.json"), Path("steps")
SEARCHES = {"tuned", "edited", "rate_finder", "epoch_finder", "size_finder"}
RESTARTED = STEPS.exists()
results = json.loads(RESULT.read_text()) if RESULT.exists() else {}


class Regression(torch.nn.Linear):
    def __init__(self, start=0):
        torch.manual_seed(start) if start is not None else torch.seed()
        super().__init__(256, 80)
        self.created = time.monotonic()

    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs).mean(1) - labels).square().mean()}


def rows(seed):
    values = torch.randn(32, 257, generator=torch.Generator().manual_seed(seed))
    return [{"inputs": row[1:], "labels": row[0]} for row in values]


def reach(name, step):
    gate.reach(step, name)
    if os.environ.get("RANK", "0") == "0":
        with STEPS.open("a") as file:
            print(f"{name}{step}", file=file)


def trainer(name, model, data, rate, folder):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            reach(name, state.global_step)

    limit = 1 if SHAPE in {"study", "reordered"} else None
    settings = {"max_steps": 8, "save_steps": 4, "save_total_limit": limit, "run_name": uuid.uuid4().hex}
    if SHAPE == "best_only":  # the worst is the best, and Trainer deletes the last checkpoint at its end
        settings |= {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps"}
        settings |= {"eval_steps": 4, "metric_for_best_model": "loss", "save_total_limit": 1}
    if SHAPE == "epochs":
        settings |= {"max_steps": -1, "num_train_epochs": 2, "save_steps": 5}
        settings |= {"per_device_train_batch_size": 16 if Path("larger").exists() else 8}
    args = TrainingArguments(folder or "out", learning_rate=rate, report_to=[], use_cpu=True, **settings)
    Trainer(model, args, train_dataset=data, eval_dataset=data, callbacks=[Report()]).train()


def lightning(name, model, data, rate, folder):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self, lr):
            super().__init__()
            self.model, self.lr, self.batch_size = model, lr, 8

        def training_step(self, batch, _):
            if self.trainer.checkpoint_callbacks:  # a search removes them
                reach(name, self.global_step)
                if SHAPE in SEARCHES and self.global_step == 7:  # as a hand-written schedule does
                    self.optimizers().param_groups[0]["lr"] = self.lr / 2
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), self.lr)

        def train_dataloader(self):
            samples = data if self.trainer.checkpoint_callbacks else data * 4  # enough for a suggestion
            return torch.utils.data.DataLoader(samples, self.batch_size, shuffle=SHAPE in SEARCHES)

    class EachEpoch(pl.callbacks.LearningRateFinder):
        def on_fit_start(self, *_):
            pass

        def on_train_epoch_start(self, trainer, module):
            self.lr_find(trainer, module)

    module, logger = Module(rate), pl.loggers.CSVLogger(folder or "out")
    search = (rate / 10, rate * (1 + (RESTARTED and SHAPE != "edited")), 16, "linear", None)
    finder = {
        "rate_finder": pl.callbacks.LearningRateFinder(*search),
        "epoch_finder": EachEpoch(rate / 10, rate, *search[2:]),
        "size_finder": pl.callbacks.BatchSizeFinder(steps_per_trial=2, init_val=4, max_trials=2),
    }.get(SHAPE)
    fitter = pl.Trainer(accelerator="cpu", max_epochs=2, logger=logger, callbacks=finder)
    if SHAPE in {"tuned", "edited"}:
        names = ("min_lr", "max_lr", "num_training", "mode", "early_stop_threshold")
        pl.tuner.Tuner(fitter).lr_find(module, **dict(zip(names, search, strict=True)))
    if Path("faster").exists():
        module.lr = 0.02
    fitter.fit(module, None if SHAPE in SEARCHES else torch.utils.data.DataLoader(data, 8))
    print("final rate", fitter.optimizers[0].param_groups[0]["lr"])


def loop(name, model, data, rate, folder):
    import ciuic_progress

    optimizer, loader = torch.optim.Adam(model.parameters(), rate), torch.utils.data.DataLoader(data, 8)
    kept = ciuic_progress.keep(model=model, optimizer=optimizer, loader=loader, folder=folder, save_steps=4)
    for step in kept.steps(8):
        reach(name, step)
        optimizer.zero_grad()
        model(**torch.utils.data.default_collate(data[step::8]))["loss"].backward()
        optimizer.step()


def train(name, model, data=0, rate=0.01, folder=""):
    globals()[FRAMEWORK](name, model, rows(data), rate, folder)
    results[name] = model.weight.double().sum().item()
    if os.environ.get("RANK", "0") == "0":
        RESULT.write_text(json.dumps(results))


def folds():
    for fold, name in enumerate("abc"):
        if name not in results:
            train(name, Regression(), fold)


def ensemble():
    for seed, name in enumerate("abc"):
        if name not in results:
            train(name, Regression(seed))


def stages():
    model, folder = Regression(None), f"out/{time.time_ns()}"
    for name in "abc":
        train(name, model, folder=folder)


def unseeded():
    for name in "abc":
        train(name, Regression(None), folder="out")


def study():
    """Like a stored study, it does not repeat a trial that died."""
    for name, rate in {"b": 0.01, "c": 0.02}.items():
        if not Path(name).exists():
            Path(name).touch()
            train(name, Regression(), rate=rate, folder="out")


def reordered():
    for name in "cb" if RESTARTED else "bc":
        train(name, Regression(), rate=ord(name) / 1e4, folder="out")


def tuned():
    train("b", Regression())


def best_only():
    train("b", Regression())
    gate.reach(0, "upload")


def discarded():
    for name in "ab":
        train(name, Regression(), rate=ord(name) / 1e4, folder=name)
        shutil.rmtree(name)


def adjusted():
    train("b", Regression(), data=int(RESTARTED), rate=0.02 if Path("faster").exists() else 0.01)


globals()["tuned" if SHAPE in {*SEARCHES, "epochs"} else SHAPE]()
