"""A plain loop that resumes by a step, as nanochat does. With `--print-steps`, it prints torchtitan's lines."""

import argparse
from pathlib import Path

import gate
import torch

parser = argparse.ArgumentParser()
parser.add_argument("--resume-from-step", type=int, default=0)
parser.add_argument("--forget", action="store_true", help="do not load the optimizer")
parser.add_argument("--print-steps", action="store_true")
args = parser.parse_args()

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
if first := args.resume_from_step:
    model.load_state_dict(torch.load(f"d12/model_{first:06d}.pt"))
    if not args.forget:
        optimizer.load_state_dict(torch.load(f"d12/optim_{first:06d}_rank0.pt"))
Path("d12").mkdir(exist_ok=True)
if args.print_steps:
    print("total steps 30 (warmup 2)", flush=True)
for step in range(first + 1, 31):
    gate.reach(step - 1)
    total = 0.0
    for part in range(2):
        loss = model(torch.full((4,), step / 10 + part)).square().mean() / 2
        loss.backward()
        total += loss.item()
    optimizer.step()
    optimizer.zero_grad()
    with Path("losses").open("a") as file:
        print(step, total, file=file)
    if args.print_steps:
        print(f"step: {step:2}  loss: {total:8.5f}", flush=True)
    if step % 12 == 0:
        torch.save(model.state_dict(), f"d12/model_{step:06d}.pt")
        torch.save(optimizer.state_dict(), f"d12/optim_{step:06d}_rank0.pt")
