"""`train.py KIND [FAULT…]`: one small training in each kind of program, with a known cause of slowness.

A fault is `NAME=VALUE` or `NAME=VALUE@RANK`. The model sleeps in proportion to its tokens, so the times do not depend
on free cores. It ends after `steps`, or when the file `stop` exists; faults with `later=1` wait for the file `slow`.
"""

import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset

KIND, RANK = sys.argv[1], int(os.environ.get("RANK", "0"))
SEVERAL = int(os.environ.get("WORLD_SIZE", "1")) > 1
GIVEN = [word.replace("@", "=").split("=") for word in sys.argv[2:]]
OPTIONS = {name: float(value) for name, value, *rank in GIVEN if rank in ([], [str(RANK)])}
STEPS, BATCH, LENGTH, EVERY = int(OPTIONS.get("steps", 60)), 4, 32, 10
DEVICE = torch.device(f"cuda:{os.environ.get('LOCAL_RANK', '0')}" if OPTIONS.get("cuda") else "cpu")
LENGTHS = random.Random(RANK)
torch.manual_seed(0)
torch.set_num_threads(1)


def fault(name, otherwise=0.0):
    return otherwise if OPTIONS.get("later") and not Path("slow").exists() else OPTIONS.get(name, otherwise)


class Samples(Dataset):
    def __init__(self, count):
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return index


def collate(indices):
    time.sleep(fault("data"))
    length = LENGTH * fault("length", 1) * (1 + fault("uneven") * LENGTHS.uniform(-1, 1))
    tokens = (torch.tensor(indices)[:, None] + torch.arange(int(length))) % 50
    return {"input_ids": tokens, "labels": tokens}


class Work(torch.autograd.Function):
    """20 ms forward and 40 ms backward for a batch of the usual length."""

    @staticmethod
    def forward(context, values):
        context.seconds = 0.02 * fault("device", 1) * values.shape[1] / LENGTH
        time.sleep(context.seconds)
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        time.sleep(2 * context.seconds)
        return gradient


class Slowly:
    """Takes long to be saved."""

    def __reduce__(self):
        time.sleep(fault("save"))
        return (int, ())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(50, 16), nn.Linear(16, 50)
        self.register_buffer("scale", torch.ones(1))  # DDP broadcasts it in each forward pass

    def forward(self, input_ids, labels):
        if OPTIONS.get("reentrant"):  # the last gradient arrives in an inner pass, as with LoRA
            start = torch.zeros((), requires_grad=True)
            values = checkpoint(
                lambda zero: Work.apply(self.embed(input_ids)) + zero, start, use_reentrant=True
            )
        else:
            values = Work.apply(self.embed(input_ids))
        logits = self.head(values)
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())}


def loader(count=BATCH * 100_000):
    return DataLoader(Samples(count), BATCH, collate_fn=collate, num_workers=int(OPTIONS.get("workers", 0)))


def after_step(step, model):
    """True at the end."""
    time.sleep(fault("other"))
    if step % EVERY == 0 and fault("save") and RANK == 0:
        torch.save({"model": model.state_dict(), "extra": Slowly()}, "latest.pt")
    if step % EVERY == 0 and fault("evaluate"):
        model.eval()
        for batch in loader(BATCH * int(fault("evaluate"))):
            with torch.no_grad():
                model(**batch)
        model.train()
    stop = torch.tensor(float(Path("stop").exists() or step >= STEPS), device=DEVICE)
    if SEVERAL:
        dist.all_reduce(stop)
    return bool(stop)


def plain(model, optimizer):
    if SEVERAL:
        dist.init_process_group("nccl" if DEVICE.type == "cuda" else "gloo")
    wrapped = nn.parallel.DistributedDataParallel(model) if SEVERAL and not OPTIONS.get("manual") else model
    teacher, source = Model(), loader()
    steps, batches = (
        range(STEPS),
        (collate([n] * BATCH) for n in range(STEPS)) if KIND == "bare" else iter(source),
    )
    if KIND == "keep":
        from ciuic_progress import keep

        state = keep(model=model, optimizer=optimizer, loader=source, save_steps=0)
        steps, batches = state.steps(STEPS), iter(state.batch, None)
    for step in steps:
        batch = [item.to(DEVICE) for item in next(batches).values()]
        if fault("teacher"):
            with torch.no_grad():
                teacher.eval()(*batch)
        wrapped(*batch)["loss"].backward()
        if OPTIONS.get("manual"):
            for work in [dist.all_reduce(item.grad, async_op=True) for item in model.parameters()]:
                work.wait()
        optimizer.step()
        optimizer.zero_grad()
        if after_step(step + 1, model) and KIND != "keep":
            break


def accelerate(model, optimizer):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    wrapped, optimizer, batches = accelerator.prepare(model, optimizer, loader())
    for step, batch in enumerate(batches, 1):
        accelerator.backward(wrapped(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if after_step(step, model):
            break


def deepspeed(model, optimizer):
    import deepspeed

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
    stage = {
        "stage": int(OPTIONS.get("zero", 1)),
        "reduce_bucket_size": 10_000,
        "allgather_bucket_size": 10_000,
    }
    config = {"train_micro_batch_size_per_gpu": BATCH, "zero_optimization": stage}
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    for step, batch in enumerate(loader(), 1):
        engine.backward(engine(**batch)["loss"])
        engine.step()
        if after_step(step, model):
            break


def trainer(model, optimizer):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Extras(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            time.sleep(fault("other"))

    if fault("save"):
        optimizer.register_state_dict_pre_hook(lambda _: time.sleep(fault("save")))
    arguments = TrainingArguments(
        "out", use_cpu=True, max_steps=STEPS, per_device_train_batch_size=BATCH, per_device_eval_batch_size=BATCH,
        save_strategy="steps" if fault("save") else "no", save_steps=EVERY, save_total_limit=1,
        eval_strategy="steps" if fault("evaluate") else "no", eval_steps=EVERY, report_to=[], disable_tqdm=True,
        remove_unused_columns=False, ddp_backend="gloo" if SEVERAL else None, ddp_find_unused_parameters=False,
        dataloader_num_workers=int(OPTIONS.get("workers", 0)),
    )  # fmt: skip
    held_out = Samples(BATCH * arguments.world_size * int(fault("evaluate", 1)))
    Trainer(
        model,
        arguments,
        collate,
        Samples(BATCH * 100_000),
        held_out,
        optimizers=(optimizer, None),
        callbacks=[Extras],
    ).train()


def lightning(model, optimizer):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            self.model(**batch)

        def on_save_checkpoint(self, checkpoint):
            time.sleep(fault("save"))

        def configure_optimizers(self):
            return optimizer

    saves = (
        [lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=EVERY)]
        if fault("save")
        else []
    )
    lightning.Trainer(
        accelerator="cpu", devices=2 if SEVERAL else 1, max_steps=STEPS, logger=False, enable_progress_bar=False,
        callbacks=saves, enable_checkpointing=bool(saves), val_check_interval=EVERY, num_sanity_val_steps=0,
        limit_val_batches=int(fault("evaluate")),
    ).fit(Module(), loader(), loader())  # fmt: skip


if __name__ == "__main__":
    network = Model().to(DEVICE)
    train = plain if KIND in {"bare", "keep"} else globals()[KIND]
    train(network, torch.optim.AdamW(network.parameters(), lr=0.01))
    if RANK == 0 and not OPTIONS.get("zero"):
        with open("weights.txt", "w") as file:
            file.write(repr(network.head.weight.tolist()))
    if dist.is_initialized():
        dist.destroy_process_group()
