"""A loop on Lightning's Fabric. Like litgpt, it saves a file in a folder for each step, and exports its weights."""

import importlib
from pathlib import Path

import torch
from loop_faults import OPTIONS, RESUME, SIZE, STEPS, begins, ends, stepped

package = importlib.import_module("lightning_fabric" if "standalone" in OPTIONS else "lightning.fabric")
fabric = package.Fabric(accelerator="cpu", devices=SIZE, strategy="ddp" if SIZE > 1 else "auto")
fabric.launch()
model = torch.nn.Linear(64, 64)
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters()))
state = {"model": model, "optimizer": optimizer, "step": 0}
if RESUME:
    fabric.load(RESUME, state)
begins(state["step"])
while state["step"] < STEPS:
    loss = model(torch.randn(4, 64, generator=torch.Generator().manual_seed(state["step"]))).square().mean()
    fabric.backward(loss + (3 - loss.detach()))
    optimizer.step()
    optimizer.zero_grad()
    state["step"] += 1
    stepped(step := state["step"])
    if step in {5, 10, 15}:
        fabric.save("out/last.ckpt" if "last" in OPTIONS else Path(f"out/step-{step}/lit_model.pth"), state)
    if step == 12:
        fabric.save(path="out/export.pth", state={"model": model})
ends(model.parameters())
