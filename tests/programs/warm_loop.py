"""A small data-parallel loop that restarts in a second. Tests put their own lines in place of the marked comments."""

import os
import time
from pathlib import Path

# BEFORE TORCH
import torch
import torch.distributed as dist

import ciuic_progress

# AFTER IMPORTS
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with open("starts", "a", encoding="utf-8") as starts:
    print(os.environ["CIUIC_GENERATION"], dist.get_rank(), os.getpid(), os.getppid(), file=starts)
highest = Path(f"highest-{dist.get_rank()}")  # its size is the step; to finish below it would be a failure
highest.touch()
reached = highest.stat().st_size
state = ciuic_progress.keep(model=model, optimizer=optimizer, save_steps=10)
for step in state.steps(1_000_000):
    os.truncate(highest, max(reached, step))
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.02)
    # EACH STEP
    done = torch.tensor(float(step > reached + 1 and Path("finish").exists()))
    dist.all_reduce(done)
    if done:
        break
dist.destroy_process_group()
