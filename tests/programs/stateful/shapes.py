"""Runs the shapes that the arguments name, except those that result.json has. A shape's gates have its name as their phase."""

import gc
import json
import multiprocessing
import os
import random
import sys
import weakref
from pathlib import Path

import gate
import numpy as np
import torch

RESULT = Path("result.json")
NETWORKS = weakref.WeakSet()


def name():
    return os.environ["SHAPE"]


def reach(step):
    gate.reach(step, name())


def is_edited():
    """Stands for a change that the user makes between two starts."""
    return Path(f"edited-{name()}").exists()


def network():
    torch.manual_seed(1)
    layers = torch.nn.Linear(6, 12), torch.nn.Dropout(0.1), torch.nn.Tanh(), torch.nn.Linear(12, 1)
    NETWORKS.add(layers[0])
    return torch.nn.Sequential(*layers)


def rows(count):
    return torch.randn(count, 6, generator=torch.Generator().manual_seed(2))


class Augmented(torch.utils.data.Dataset):
    """For loader workers. It draws from the global generators, and from one that it makes at its first use."""

    def __init__(self, count, wrap=lambda row: row):
        multiprocessing.set_start_method("fork", force=True)
        self.rows, self.wrap, self.generator = rows(count), wrap, None

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        self.generator = self.generator or np.random.default_rng(torch.initial_seed())
        factor = random.random() + np.random.rand() + self.generator.random()  # noqa: NPY002
        return self.wrap(self.rows[index] + torch.rand(6) * factor)


def error(output, inputs):
    return (output[:, 0] - inputs.prod(1)).square().mean()


def sums(tensors):
    return [item.double().sum().item() for item in tensors]


def main(shapes):
    results = json.loads(RESULT.read_text()) if RESULT.exists() else {}
    for shape in sys.argv[1:]:
        if shape not in results:
            os.environ["SHAPE"] = shape
            results[shape] = shapes[shape]()
            gc.collect()
            assert shape not in {"plain", "reference"} or not NETWORKS, "the model is still in memory"
            NETWORKS.clear()
            if os.environ.get("RANK", "0") == "0":
                RESULT.write_text(json.dumps(results))
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
        os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
