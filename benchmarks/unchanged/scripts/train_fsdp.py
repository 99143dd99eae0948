"""FSDP2 with torch.distributed.checkpoint. It resumes by itself from the newest complete `out/step-N`."""

from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def batch_loss():
    inputs = torch.randn(32, 8)
    return (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()


saved = [int(path.parent.name.removeprefix("step-")) for path in Path("out").glob("step-*/.metadata")]
if step := max(saved, default=0):
    dcp.load(loaded := state(), checkpoint_id=f"out/step-{step}")
    set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])

while step < 100_000:
    optimizer.zero_grad()
    batch_loss().backward()
    optimizer.step()
    step += 1
    if step % 15 == 0:
        model.eval()
        with torch.no_grad():
            batch_loss()
        model.train()
    if step % 10 == 0:
        dcp.save(state(), checkpoint_id=f"out/step-{step}")
