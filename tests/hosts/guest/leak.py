"""A loop with `keep` that never saves by itself, and whose worker process keeps 3 MiB more every second."""

import multiprocessing
import time
from pathlib import Path

import torch

import ciuic_progress


def leak() -> None:
    """Not in the loop: near the limit, that would spend minutes on reading torch's code again and again."""
    kept = []
    while True:
        kept.append(b"x" * (1 << 20))
        time.sleep(1 / 3)


model, worker = torch.nn.Linear(8, 1), multiprocessing.get_context("fork").Process(target=leak, daemon=True)
optimizer = torch.optim.AdamW(model.parameters())
state = ciuic_progress.keep(model=model, optimizer=optimizer, folder="out", save_steps=100_000)
for step in state.steps(100_000):
    optimizer.zero_grad()
    (loss := model(torch.randn(4, 8)).square().mean()).backward()
    optimizer.step()
    time.sleep(0.5)
    state.report(loss)
    with Path("steps").open("a") as file:
        print(step, file=file)
    if step == 10:
        worker.start()
