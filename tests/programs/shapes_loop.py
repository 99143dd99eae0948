"""A loop with `keep` whose optimizer trains two parameters outside the model; one is kept in a dict."""

import json
from pathlib import Path

import gate
import torch

import ciuic_progress

torch.manual_seed(1)
model, scale = torch.nn.Linear(6, 1), torch.nn.Parameter(torch.ones(()))
more = {"shift": torch.nn.Parameter(torch.ones(()))}
optimizer = torch.optim.Adam([*model.parameters(), scale, more["shift"]], lr=0.02)
for step in ciuic_progress.keep(model=model, optimizer=optimizer, more=more).steps(12):
    gate.reach(step)
    optimizer.zero_grad()
    (model(torch.randn(4, 6)) * scale + more["shift"]).square().mean().backward()
    optimizer.step()
Path("result.json").write_text(json.dumps([model.weight.tolist(), scale.item(), more["shift"].item()]))
