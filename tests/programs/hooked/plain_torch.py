"""Trains, evaluates and compiles in one process, and prints what the hook has reported after each part."""

import io
import json
import os
import time
import warnings
from pathlib import Path

import torch
from torch._dynamo.testing import CompileCounter

from ciuic_hook.shared.record import read_records
from ciuic_progress import ProgressRecord

warnings.simplefilter("error", UserWarning)
seen = {}


def records():
    return read_records(os.environ["CIUIC_RANKS"], "n")


def train(model, step):
    model(torch.ones(2, 4)).sum().backward()
    step()


model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.ReLU())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
seen["before"] = records()[0].source
page = ProgressRecord(Path(records()[0].page))
train(model, optimizer.step)
seen["after"] = records()[0].source

start = page.read().counter
for _ in torch.utils.data.DataLoader(range(3), num_workers=1, multiprocessing_context="fork"):
    pass
seen["batches"] = page.read().counter - start

start = page.read().counter
while page.read().counter < start + 2:  # an evaluation: forward calls alone move the counter
    model(torch.ones(2, 4))
    time.sleep(0.01)

while not torch.nn.modules.module._global_forward_pre_hooks:  # the worst moment to save and to compile
    time.sleep(0.01)
saved = io.BytesIO()
torch.save((model, optimizer), saved)
seen["in pickle"] = b"ciuic" in saved.getvalue()

graphs = CompileCounter()
function = torch.compile(lambda inputs: model(inputs) * 2, backend=graphs, fullgraph=True)
module = torch.compile(model, backend=graphs, fullgraph=True)
step = torch.compile(optimizer.step, backend="eager")
for _ in range(2):
    train(function, step)
    train(module, step)
torch._dynamo.config.error_on_recompile = True
from ciuic_hook.runtime import activity

activity._probe.arm()  # what the hook's thread does in a pause
start = page.read().counter
train(function, step)
train(module, step)
seen["graphs"], seen["compiled moves"] = graphs.frame_count, page.read().counter > start
seen["breaks"] = [reason for reason in torch._dynamo.utils.counters["graph_break"] if "ciuic" in reason]
print(json.dumps(seen))
