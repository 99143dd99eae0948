"""The training program of slow_runs.py: `slow_program.py CASE`, where CASE is a JSON object.

The model applies one layer `DEPTH` times, or sleeps instead. A slow rank applies it more often to the same
batch. `size` is the time that a fault adds, as a part of a healthy step. Without CASE, it prints the length of the
samples at which a step computes for `STEP_S` on this machine.
"""

import contextlib
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

CASE = json.loads(sys.argv[1]) if sys.argv[1:] else {"model": "compute", "length": 64, "step_s": 0.08}
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
STEP_S, STEPS = CASE["step_s"], CASE.get("steps")
BATCH, WIDTH, WORDS, DEPTH = 8, 256, 32, 20
ACTIVATIONS, SPIN_S = torch.zeros(2**21), 0.003
EVERY = 10  # steps between saves or evaluations
LENGTHS = random.Random(f"{CASE.get('seed')} {RANK}")


def fault(*names):
    """The size of the case's fault, if it is one of these and affects this rank."""
    return CASE["size"] if CASE.get("fault") in names and CASE["rank"] in (None, RANK) else 0.0


def collate(indices):
    if size := fault("one loader", "all loaders"):
        time.sleep(size * STEP_S)
    length = round(CASE["length"] * (1 + fault("uneven lengths") * LENGTHS.uniform(-1, 1)))
    tokens = (torch.tensor(indices)[:, None] + torch.arange(length)) % WORDS
    return {"input_ids": tokens, "labels": tokens}


def samples(batches=10_000):
    return list(range(BATCH * batches))


def loader(batches=10_000):
    return DataLoader(samples(batches), BATCH, collate_fn=collate)


def held_out_batches():
    """A forward pass takes a third of a step."""
    return round(3 * EVERY * fault("evaluation"))


def slow_storage(*_):
    time.sleep(EVERY * STEP_S * fault("saves"))


class SlowToSave:
    def __reduce__(self):
        slow_storage()
        return int, ()


def hold(seconds):
    """Sleeps, or else evicts the caches as real layers do. It then ends on time."""
    end = time.perf_counter() + seconds
    if CASE["model"] == "sleep":
        time.sleep(seconds)
    while time.perf_counter() < end - SPIN_S:
        ACTIVATIONS.add_(1)
    while time.perf_counter() < end:
        pass


class Hold(torch.autograd.Function):
    @staticmethod
    def forward(context, values, seconds):
        context.seconds = seconds
        hold(seconds / 3)
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        hold(context.seconds * 2 / 3)
        return gradient, None


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.layer = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.GELU())

    def forward(self, input_ids, labels):
        work = 1 + fault("slow rank")
        if CASE["model"] == "compute":
            values = self.embed(input_ids)
            for _ in range(round(DEPTH * work)):
                values = values + self.layer(values) / DEPTH
        else:
            seconds = STEP_S * work * input_ids.shape[1] / CASE["length"]
            values, labels = Hold.apply(self.layer(self.embed(input_ids[:, :1])), seconds), labels[:, :1]
        return {"loss": nn.functional.cross_entropy(self.head(values).flatten(0, 1), labels.flatten())}


class Empty(nn.Module):
    """For the overhead: real layers vary by more between two processes than a tool costs."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))

    def forward(self, **_batch):
        return {"loss": Hold.apply(self.weight, STEP_S)}


def step_marker(model):
    """The two edits that TraceML's documentation gives for a loop of one's own. Other launchers get none."""
    if not CASE["traceml"]:
        return contextlib.nullcontext
    import traceml_ai

    traceml_ai.init(mode="auto")
    return lambda: traceml_ai.trace_step(model)


def own_loop(model, train, save):
    marker, clocks = step_marker(model), []
    for step, batch in enumerate(loader(STEPS), 1):
        with marker():
            train(batch)
        if step % EVERY == 0 and fault("saves"):
            save()
        if step % EVERY == 0 and fault("evaluation"):
            model.eval()
            with torch.no_grad():
                for held_out in loader(held_out_batches()):
                    model(**held_out)
            model.train()
        clocks.append((time.perf_counter(), time.process_time() - time.thread_time()))
    Path(f"clocks-{RANK}.json").write_text(json.dumps(clocks))


def plain(model, optimizer):
    if RANKS > 1:
        dist.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model) if RANKS > 1 else model

    def train(batch):
        optimizer.zero_grad()
        wrapped(**batch)["loss"].backward()
        optimizer.step()

    def save():
        if RANK == 0:
            torch.save({"model": model.state_dict(), "rest": SlowToSave()}, "latest.pt")

    own_loop(model, train, save)


def deepspeed(model, optimizer):
    import deepspeed

    # Its shared-memory operator takes minutes to compile. The attribute `deepspeed.comm.torch` is torch itself.
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
    zero = {"stage": 1, "reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    config = {"train_micro_batch_size_per_gpu": BATCH, "zero_optimization": zero}
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def train(batch):
        engine.backward(engine(**batch)["loss"])
        engine.step()

    own_loop(model, train, lambda: engine.save_checkpoint("out", client_state={"rest": SlowToSave()}))


def trainer(model, optimizer):
    from transformers import Trainer, TrainingArguments

    optimizer.register_state_dict_pre_hook(slow_storage)
    arguments = TrainingArguments(
        "out", use_cpu=True, max_steps=STEPS, per_device_train_batch_size=BATCH, per_device_eval_batch_size=BATCH,
        save_strategy="steps" if fault("saves") else "no", save_steps=EVERY,
        eval_strategy="steps" if fault("evaluation") else "no", eval_steps=EVERY, report_to=[], disable_tqdm=True,
        remove_unused_columns=False, ddp_backend="gloo", ddp_find_unused_parameters=False,
    )  # fmt: skip
    held_out = samples(RANKS * held_out_batches())
    Trainer(model, arguments, collate, samples(), held_out, optimizers=(optimizer, None)).train()


def lightning(model, optimizer):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, batch):
            return self.model(**batch)["loss"]

        def training_step(self, batch, _index):
            return self(batch)

        def validation_step(self, batch, _index):
            self(batch)

        def on_save_checkpoint(self, _checkpoint):
            slow_storage()

        def configure_optimizers(self):
            return optimizer

    local = int(os.environ["LOCAL_WORLD_SIZE"])
    saves = [lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=EVERY)]
    lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=local, num_nodes=RANKS // local, max_steps=STEPS, logger=False,
        enable_progress_bar=False, callbacks=saves if fault("saves") else [], enable_checkpointing=bool(fault("saves")),
        val_check_interval=EVERY, num_sanity_val_steps=0, limit_val_batches=held_out_batches(),
    ).fit(Module(), loader(), loader())  # fmt: skip


def calibrate(model):
    for _ in range(2):
        times = []
        for batch in loader(6):
            start = time.thread_time()
            model(**batch)["loss"].backward()
            times.append(time.thread_time() - start)
        CASE["length"] = max(8, round(CASE["length"] * STEP_S / min(times)))
    gradient_bytes = sum(item.nbytes for item in model.parameters())
    print(json.dumps({"length": CASE["length"], "step_s": STEP_S, "gradient_bytes": gradient_bytes}))


if __name__ == "__main__":
    torch.manual_seed(0)
    torch.set_num_threads(1)
    network = Empty() if CASE["model"] == "empty" else Model()
    if "kind" in CASE:
        kinds = {"plain": plain, "Trainer": trainer, "Lightning": lightning, "DeepSpeed": deepspeed}
        kinds[CASE["kind"]](network, torch.optim.AdamW(network.parameters(), lr=1e-4))
    else:
        calibrate(network)
    if dist.is_initialized():
        dist.destroy_process_group()
