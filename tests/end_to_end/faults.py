"""Faults of a device or of the data, injected into torch's modules. FAULT is `KIND STEP VARIABLE=VALUE FILE`.

The fault begins at STEP, in the rank whose environment has that value. FILE remembers it across restarts.
`NODE_OF=1` means the node that had rank 1 first, since any node may start as the spare.
"""

import json
import math
import os
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import ciuic.trainer.preload  # noqa: F401
from ciuic_progress import ProgressRecord

KIND, STEP, WHERE, FILE = os.environ["FAULT"].split(" ", 3)
MEMORY = Path(FILE)
plain_mark, step = ProgressRecord.mark, 0


def mark(self, **progress):
    global step  # noqa: PLW0603
    step = progress["step"] + 1
    plain_mark(self, **progress)


def active():
    name, _, values = WHERE.partition("=")
    if name == "NODE_OF":
        marker = MEMORY.with_name(f"faulty-{os.environ['CIUIC_NODE']}")
        if (os.environ["RANK"], os.environ["CIUIC_GENERATION"]) == (values, "1"):
            marker.touch()
        return step >= int(STEP) and marker.exists()
    return step >= int(STEP) and os.environ[name] in values.split(",")


def first_time(content=""):
    due = active() and not MEMORY.exists()
    if due:
        MEMORY.with_suffix(".new").write_text(content)
        MEMORY.with_suffix(".new").rename(MEMORY)
    return due


def flip(tensor):
    """Flips the exponent's highest bit in a value between 1 and 2, which gives NaN or Inf, or else in the largest."""
    values = tensor.data.view(-1)
    at = torch.where(values.abs() < 2, values.abs(), 0).argmax()
    values.view({2: torch.int16, 4: torch.int32}[values.element_size()])[at] ^= 1 << (
        8 * values.element_size() - 2
    )
    return tensor


def flip_gradient(gradient):
    return flip(gradient.contiguous().clone()) if first_time() else None


def embedding(inputs, output):
    samples = inputs[0].tolist()
    first_time(json.dumps(samples[0]))
    return output * math.nan if MEMORY.exists() and json.loads(MEMORY.read_text()) in samples else None


def norm(module, output):
    if KIND == "flip" and first_time():
        flip(output)
    elif KIND == "flip-weight" and first_time():
        flip(getattr(module.weight, "ds_tensor", module.weight))
        flip(output)
    elif KIND == "flip-backward":
        output.register_hook(flip_gradient)
    elif KIND == "nan-backward":
        output.register_hook(lambda gradient: gradient * math.nan)


def linear(module, output):
    noise = 1.01 + int.from_bytes(os.urandom(2)) / 2**17
    if KIND == "flip-gradient" and not MEMORY.exists():
        module.weight.register_hook(flip_gradient)
        hooks = module.weight._backward_hooks
        for key in list(hooks)[:-1]:  # a device's fault precedes every hook
            hooks[key] = hooks.pop(key)
    elif KIND in {"wrong-backward", "noise-backward"}:
        output.register_hook(lambda gradient: gradient * (noise if KIND == "noise-backward" else 1.01))
    elif KIND == "flip-mantissa" and first_time():
        module.weight.data.view(torch.int16)[0, 0] ^= 1 << 6
    elif KIND == "wrong":
        return output * (1 + torch.finfo(output.dtype).eps)
    return output * noise if KIND == "noise" else None


def hook(module, inputs, output):
    if not module.training:
        return None
    if KIND == "poison" and isinstance(module, torch.nn.Embedding):
        return embedding(inputs, output)
    if KIND == "nan" and type(module).__name__.endswith("Experts") and active():
        return output * math.nan
    if type(module).__name__.endswith("RMSNorm") and active():
        return norm(module, output)
    return linear(module, output) if isinstance(module, torch.nn.Linear) and active() else None


def after_update(optimizer, *_):
    if KIND == "flip-optimizer" and first_time():  # in the group that ZeRO has just updated
        moment = optimizer.state[optimizer.param_groups[0]["params"][0]]["exp_avg_sq"]
        moment.view(torch.int32)[moment.argmax()] ^= -(1 << 31)


register_optimizer_step_post_hook(after_update)
ProgressRecord.mark = mark
torch.nn.modules.module.register_module_forward_hook(hook)
