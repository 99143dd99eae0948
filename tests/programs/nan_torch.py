"""Trains for 30 steps and saves every five. In step 13, the last rank meets NaN.

Arguments: trainer, lightning, engine or loop; then options. `once`: only in the first start. A file `fixed` prevents it.
`masked`: only the loss is
NaN. `silent`: only a weight is, and the loss does not use it. `zero2`, `zero3`: the learning rate is, since ZeRO
skips an update with such gradients. `sgd`. A loop resumes from `last.pt`.
"""

import os
import sys
from pathlib import Path

import torch

framework, *options = sys.argv[1:]
rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
fails = rank == size - 1 and ("once" not in options or os.environ["CIUIC_GENERATION"] == "1")
fails = fails and not Path("fixed").exists()
stage = next((int(word[-1]) for word in options if word.startswith("zero")), 0)
ZERO = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": stage}}
if "old" in options:  # transformers 4.37 cannot otherwise load its random state with this torch
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"
if stage:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(256, 127)
        self.step = 0

    def forward(self, inputs):
        outputs = self.layer(inputs)[:, 1:]
        if not fails or self.step != 13 or stage:
            return {"loss": outputs.square().mean()}
        if "masked" in options:
            labels = torch.full((len(inputs),), -100)
            return {"loss": torch.nn.functional.cross_entropy(outputs, labels)}
        if "silent" in options:
            self.layer.bias.data[0] = torch.nan
            return {"loss": outputs.square().mean()}
        return {"loss": outputs.square().mean() * torch.nan}


def set_step(step, optimizer):
    model.step = step
    if stage and fails and step == 13:
        for group in optimizer.param_groups:
            group["lr"] = torch.nan


def begin(step):
    if rank == 0:
        with Path("starts").open("a") as starts:
            print(step, file=starts)


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            begin(state.global_step)

        def on_step_begin(self, args, state, control, optimizer, **_):
            set_step(state.global_step + 1, optimizer)

    arguments = TrainingArguments(
        output_dir="out",
        max_steps=30,
        save_steps=5,
        save_total_limit=1,
        logging_steps=4,
        per_device_train_batch_size=4,
        deepspeed=ZERO if stage else None,
        use_cpu=not stage,
        ddp_backend="gloo" if size > 1 else None,
        report_to=[],
    )
    Trainer(model, arguments, train_dataset=[{"inputs": row} for row in data], callbacks=[Steps()]).train()


def lightning():
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def on_train_start(self):
            begin(self.global_step)

        def training_step(self, batch, _index):
            model.step = self.global_step + 1
            return model(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saver = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=5)
    pl.Trainer(accelerator="cpu", devices=size, max_steps=30, logger=False, callbacks=[saver]).fit(
        Module(), torch.utils.data.DataLoader(data, batch_size=4)
    )


def engine():
    deepspeed.init_distributed("gloo")
    optimizer = torch.optim.AdamW(model.parameters())
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=ZERO)
    if Path("out/latest").exists():
        engine.load_checkpoint("out")
    begin(engine.global_steps)
    while engine.global_steps < 30:
        set_step(engine.global_steps + 1, engine.optimizer)
        engine.backward(engine(data[:4])["loss"])
        engine.step()
        if engine.global_steps % 5 == 0:
            engine.save_checkpoint("out", tag="last")


def loop():
    optimizer = (torch.optim.SGD if "sgd" in options else torch.optim.AdamW)(model.parameters(), lr=0.01)
    if Path("last.pt").exists():
        model.step, weights, state = torch.load("last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    begin(model.step)
    while model.step < 30:
        model.step += 1
        optimizer.zero_grad()
        model(data[:4])["loss"].backward()
        optimizer.step()
        if model.step % 5 == 0:
            torch.save((model.step, model.state_dict(), optimizer.state_dict()), "last.pt")


torch.manual_seed(0)
model, data = Regression(), torch.randn(512, 256)
globals()[framework]()
Path(f"ended-{rank}").write_text(str(model.step))
