"""Two ranks train once for each function that a snapshot, a vote or a check calls, with an error in it on one rank.

Arguments: the kind of program, its variants, and `every-N` for only every Nth function. Rank 0 writes `results.json`:
for each case, whether the error was raised, and the digest of each rank's weights.
"""

import datetime as dt
import hashlib
import inspect
import json
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist

WANTED, RANK, STEPS = set(sys.argv[1:]), int(os.environ["RANK"]), 9
EVERY = next((int(word[6:]) for word in WANTED if word.startswith("every-")), 1)
DEVICE = f"cuda:{RANK}" if "cuda" in WANTED else "cpu"
FEATURES = ("/interface.py", "/taker.py", "/writer.py", "/transfer.py", "/buffers.py", "/checking.py")
# These are the guards, return an attribute, or decide from what all ranks share when they enter a collective.
ORDERING = {
    *("TrainingSnapshots.between_steps", "TrainingSnapshots.close", "urgency", "following"),
    *("Risks.follow", "Risks.saved", "Retry.approaches"),
    *(
        f"SnapshotTaker.{name}"
        for name in ("between_steps", "_begin", "_vote", "_collect", "_guarded", "close")
    ),
    *("Ranks.highest", "Ranks._carried", "_before_optimizer_step", "SnapshotWriter.finish_copy"),
    *("SnapshotWriter._guard", "attempt", "marked", "outlives_run", "is_compiling", "Background._run"),
    *(
        "guarded",
        "waiting.<locals>.collective",
        "watch_waits.<locals>.wait",
    ),  # the last two are the collective
    "DcpFiles.collect",
    "DcpFiles._host_group",
    *("TrainingSnapshots.began", "SnapshotLoader.source", "Checker.private", "Checker.restores"),
}


class Fault:
    """Lists the functions; or raises in one of them, from its `call`th call on."""

    def __init__(self, name=None, call=1):
        self.name, self.calls, self.seen, self.raised = name, call, {}, False

    def __call__(self, frame, _event, _argument):
        code = frame.f_code
        if "/ciuic_hook/" not in code.co_filename or self.name not in {None, code.co_qualname}:
            return
        function = code.co_flags & (inspect.CO_OPTIMIZED | inspect.CO_GENERATOR) == inspect.CO_OPTIMIZED
        if "<" in code.co_name or not function or code.co_qualname in ORDERING:
            return
        while frame is not None and not (
            "/ciuic_hook/" in (file := frame.f_code.co_filename) and file.endswith(FEATURES)
        ):
            frame = frame.f_back
        if frame is not None and frame.f_code.co_qualname not in {"Checker.__init__", "_is_precise"}:
            self.seen[code.co_qualname] = count = self.seen.get(code.co_qualname, 0) + 1
            if self.name and count == self.calls:
                self.raised = True
                raise torch.OutOfMemoryError("CUDA out of memory (injected)")


def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))
    return model.to(DEVICE), torch.randn(64, 8)


def loop(folder):
    import ciuic_progress

    model, data = build()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if stage := next((int(word[-1]) for word in WANTED if word.startswith("zero")), 0):
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
        buckets = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), 1000)
        config = {"train_batch_size": 8, "zero_optimization": {"stage": stage, **buckets}}
        model = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    state = ciuic_progress.keep(
        model=model, optimizer={} if stage else optimizer, folder=folder, save_steps=5
    )
    for step in state.steps(STEPS):
        loss = model(data[4 * step + RANK :][:4].to(DEVICE)).square().mean()
        if stage:
            model.backward(loss)
            model.step()
        else:
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        state.report(loss)
    return model


def trainer(folder):
    import transformers

    class Model(torch.nn.Module):
        def __init__(self, layers):
            super().__init__()
            self.layers = layers

        def forward(self, rows):
            return {"loss": self.layers(rows).square().mean()}

    layers, data = build()
    arguments = transformers.TrainingArguments(
        output_dir=folder,
        max_steps=STEPS,
        save_steps=5,
        per_device_train_batch_size=2,
        **({"use_cpu": True, "ddp_backend": "gloo"} if DEVICE == "cpu" else {}),
        **({"fsdp": True, "fsdp_config": {"version": 2}} if "fsdp" in WANTED else {}),
        report_to=[],
        disable_tqdm=True,
    )
    transformers.Trainer(Model(layers), arguments, train_dataset=[{"rows": row} for row in data]).train()
    return layers


def lightning(folder):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self, layers):
            super().__init__()
            self.layers = layers

        def training_step(self, batch):
            return self.layers(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    layers, data = build()
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    saves = pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=5)
    fit = pl.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, callbacks=[saves], **quiet
    ).fit
    fit(Module(layers), torch.utils.data.DataLoader(data, 2))
    return layers


def shard_of(parameter):
    return (
        parameter.to_local() if hasattr(parameter, "to_local") else getattr(parameter, "ds_tensor", parameter)
    )


def train(fault):
    """On all ranks: whether an error was raised, the digests, and the calls of each function by rank."""
    if log := sys.modules.get("ciuic_hook.shared.log"):
        log._failed.clear()  # as in a new process
    threading.settrace(fault)
    sys.settrace(fault)
    model = globals()[sys.argv[1]](f"out/{len(results)}")
    sys.settrace(None)
    threading.settrace(None)
    parts = (shard_of(item).detach().cpu().numpy().tobytes() for item in model.parameters())
    own = (
        bool(fault and fault.raised),
        hashlib.sha256(b"".join(parts)).hexdigest(),
        fault and dict(fault.seen),
    )
    dist.all_gather_object(found := [None, None], own)
    raised, digests, seen = zip(*found, strict=True)
    return any(raised), digests, seen


torch.set_num_threads(1)
if DEVICE != "cpu":
    torch.cuda.set_device(DEVICE)
dist.init_process_group("gloo" if DEVICE == "cpu" else "nccl", timeout=dt.timedelta(seconds=120))
results = {}
*results["calm"], calls = train(Fault())
cases = [
    (rank, name, call)
    for rank, seen in enumerate(calls)
    for name, count in sorted(seen.items())
    for call in sorted({1, (count + 1) // 2})
    if rank or name not in calls[1]
]
for rank, name, call in cases[::EVERY]:
    case = f"{name}, call {call}, rank {rank}"
    if RANK == 0:
        print("case:", case, flush=True)
    results[case] = train(Fault(name, call) if rank == RANK else None)[:2]
if RANK == 0:
    Path("results.json").write_text(json.dumps(results))
dist.barrier()
sys.stdout.flush()
os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
