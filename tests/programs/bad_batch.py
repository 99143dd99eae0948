"""Trains on numbered samples, of which those in BAD are `long`, `broken` or `stuck`. Arguments choose the variants.

Each rank's file `events-RANK` gets a line for each pass. With CONTROL, no sample is bad and those steps update nothing.
"""

import os
import sys
import threading
from pathlib import Path

import torch

sys.path.append(str(Path(__file__).parent))
import gate

WANTED = set(sys.argv[1:])
CONTROL = [int(step) for step in os.environ.get("CONTROL", "").split()]
BAD = [] if CONTROL else [int(index) for index in os.environ["BAD"].split()]
STEPS, SAVE_STEPS = int(os.environ.get("STEPS", "12")), int(os.environ.get("SAVE_STEPS", "10"))
SIZE, PARTS = 2, 2 if "accumulating" in WANTED else 1
WORKERS = 2 if "workers" in WANTED else 0
RANK = int(os.environ.get("RANK", "0"))


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 8 * STEPS

    def __getitem__(self, index):
        if index in BAD and "broken" in WANTED:
            raise ValueError("the image is truncated")
        if index in BAD and "stuck" in WANTED:
            threading.Event().wait()
        return torch.full((24 if index in BAD else 8,), float(index))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(Samples().__getitem__, range(len(Samples())))


def collate(rows):
    return {"values": torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)}


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def forward(self, values):
        if values.shape[1] > 8 and "refused" in WANTED:
            raise RuntimeError("the sample is too long")
        if values.shape[1] > 8:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 12.50 GiB")
        step, optimizer = place()
        weights = "" if "zero" in WANTED else self.layer.weight.sum().item()
        with Path(f"events-{RANK}").open("a") as file:
            print(step + 1, values[:, 0].tolist(), optimizer.param_groups[0]["lr"], weights, file=file)
        return {"loss": self.layer(values / 100).square().mean()}


def before_update(step):
    if step + 1 in CONTROL:
        model.zero_grad()


def optimize():
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def with_trainer():
    import transformers

    class Control(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            gate.reach(state.global_step)

        def on_pre_optimizer_step(self, _args, state, _control, **_):
            before_update(state.global_step)

    global place  # noqa: PLW0603
    options = {"use_cpu": True}
    if "zero" in WANTED:
        import accelerate
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
        accelerate.PartialState._prepare_backend = lambda *_, **__: (
            "gloo",
            accelerate.DistributedType.MULTI_CPU,
        )
        model.config = transformers.PretrainedConfig()
        config = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_accumulation_steps"], "auto")
        options = {"deepspeed": {**config, "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000}}}
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        save_steps=SAVE_STEPS,
        logging_steps=1,
        per_device_train_batch_size=SIZE,
        gradient_accumulation_steps=PARTS,
        dataloader_num_workers=WORKERS,
        train_sampling_strategy="sequential",
        ddp_backend="gloo" if "RANK" in os.environ else None,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    trainer = transformers.Trainer(model, arguments, collate, data, callbacks=[Control()])
    place = lambda: (trainer.state.global_step, trainer.optimizer)  # noqa: E731
    trainer.train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.automatic_optimization = model, "manual" not in WANTED

        def training_step(self, batch):
            output = self.model(**batch)
            if not self.automatic_optimization:
                self.zero_grad()
                self.manual_backward(output["loss"])
                self.optimizers().step()
            return output

        def on_train_batch_end(self, output, *_):
            assert output["loss"].isfinite()

        def on_before_optimizer_step(self, _optimizer):
            before_update(self.global_step)

        def configure_optimizers(self):
            optimizer, scheduler = optimize()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    global place  # noqa: PLW0603
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=STEPS,
        accumulate_grad_batches=PARTS,
        logger=False,
        enable_progress_bar=False,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=SAVE_STEPS)],
    )
    place = lambda: (trainer.global_step, trainer.optimizers[0])  # noqa: E731
    trainer.fit(Module(), torch.utils.data.DataLoader(data, SIZE, collate_fn=collate, num_workers=WORKERS))


def with_keep():
    import ciuic_progress

    global place  # noqa: PLW0603
    optimizer, scheduler = optimize()
    loader = torch.utils.data.DataLoader(data, SIZE, collate_fn=collate, num_workers=WORKERS)
    if "accelerate" in WANTED:
        import accelerate

        loader = accelerate.Accelerator(cpu=True).prepare(loader)
    state = ciuic_progress.keep(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        folder="out",
        save_steps=SAVE_STEPS,
    )
    place = lambda: (state.step, optimizer)  # noqa: E731
    for step in state.steps(STEPS):
        gate.reach(step)
        optimizer.zero_grad()
        for _ in range(PARTS):
            model(**state.batch())["loss"].backward()
        before_update(step)
        optimizer.step()
        scheduler.step()
        if "validating" in WANTED and step == 4:
            raise ValueError("a validation sample is broken")


torch.manual_seed(0)
model, place, data = Model(), None, Stream() if "stream" in WANTED else Samples()
if __name__ == "__main__":
    (with_trainer if "trainer" in WANTED else with_lightning if "lightning" in WANTED else with_keep)()
