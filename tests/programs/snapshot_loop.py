"""A hand-written loop with `ciuic_progress.keep`. DIE, PAUSE: the step of rank 0's death, or of a request to save.

FAIL=save-N: the save of step N raises an error.
"""

import itertools
import os
import signal
import sys
from pathlib import Path

import torch

import ciuic_progress

sys.path.append(str(Path(__file__).parent))
import gate

WANTED = set(sys.argv[1:])
if "mmap" in WANTED:
    from torch.utils.serialization import config as serialization

    serialization.load.mmap = True
rank = int(os.environ.get("RANK", "0"))
device = "cuda" if "cuda" in WANTED else "cpu"


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.randn(8) for _ in range(32))


def epochs():
    for epoch in itertools.count():
        if sampler is not None:
            sampler.set_epoch(epoch)
        yield from loader


torch.manual_seed(0)
data, sampler = torch.randn(32, 8), None
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    sampler = torch.utils.data.DistributedSampler(data)
    if "fsdp" in WANTED:
        from torch.distributed.fsdp import fully_shard

        optimizer = torch.optim.AdamW(fully_shard(model).parameters(), lr=0.01)
    elif "engine" in WANTED:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
        config = {"train_batch_size": 8, "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000}}
        model, optimizer = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0], {}
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(rank)
if "stream" in WANTED:
    loader = torch.utils.data.DataLoader(Stream(), batch_size=4)
else:
    own = {"generator": torch.Generator().manual_seed(1)} if "generator" in WANTED else {}
    own |= {"num_workers": 2, "multiprocessing_context": "fork"} if "workers" in WANTED else {}
    loader = torch.utils.data.DataLoader(data, 4, shuffle=not sampler, sampler=sampler, **own)
if "accelerate" in WANTED:
    import accelerate

    model, optimizer, loader = accelerate.Accelerator(cpu=True).prepare(model, optimizer, loader)
totals, batches = {"loss": 0.0}, epochs()

state = ciuic_progress.keep(
    model=model,
    optimizer=optimizer,
    loader=loader,
    totals=totals,
    folder="out",
    save_steps=int(os.environ.get("SAVE_STEPS", "10")),
)
if os.environ.get("FAIL"):
    Path("out").mkdir(exist_ok=True)
    Path("out", os.environ["FAIL"].replace("save", "step")).touch()  # where the folder belongs
else:
    for obstacle in filter(Path.is_file, Path("out").glob("step-*")):
        obstacle.unlink(missing_ok=True)
if "peek" in WANTED:
    next(iter(loader))
for step in state.steps(24):
    gate.reach(step)
    if os.environ.get("PAUSE") == str(step):
        os.kill(os.getpid(), signal.SIGUSR1)
    loss = model((next(batches) if "own" in WANTED else state.batch()).to(device)).square().mean()
    if "engine" in WANTED:
        model.backward(loss)
        model.step()
    else:
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    if rank == 0 and os.environ.get("DIE") == str(step):
        os.kill(os.getpid(), signal.SIGKILL)
    totals["loss"] += loss.item()
    state.report(loss)
    if "peek" in WANTED and step % 5 == 0:
        next(iter(loader))
    if rank == 0:
        with Path("events").open("a") as file:
            print(f"loss {step} {totals['loss']!r}", file=file)
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    sys.stdout.flush()
    os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
