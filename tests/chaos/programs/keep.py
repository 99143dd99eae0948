"""A hand-written loop: keep.py STEPS SAVE_STEPS."""

import os
import sys

import steps
import torch

import ciuic_progress

total, save_steps = map(int, sys.argv[1:])
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(56, 8)
layers = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Dropout(0.2), torch.nn.Linear(64, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(data, 4, sampler=torch.utils.data.DistributedSampler(data))
torch.manual_seed(torch.distributed.get_rank())
state = ciuic_progress.keep(
    model=model, optimizer=optimizer, loader=loader, folder="out/model", save_steps=save_steps
)
for step in state.steps(total):
    steps.record(step, model)
    optimizer.zero_grad()
    model(state.batch()).square().mean().backward()
    optimizer.step()
steps.record(total, model)
torch.distributed.barrier()
os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
