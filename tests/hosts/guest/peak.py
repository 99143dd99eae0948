"""A loop with `keep`, 160 MiB of state and cheap steps, whose own save takes another 600 MiB.

Words in the file `gate` make it `save`, once in each process, and `finish`. The result does not depend on when.
"""

import mmap
import multiprocessing
import signal
import time
import zlib
from pathlib import Path

import torch

import ciuic_progress
from ciuic.node.memory_limit import memory_headroom
from ciuic.system import files


def save() -> None:
    # Like a loader's worker, this one inherits the rank's mappings and never releases them.
    multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True).start()
    began = time.monotonic()
    # The kernel touches the pages. Page faults are so slow in a guest that the server would have 20 s to react.
    peak = mmap.mmap(-1, 600 << 20, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
    seconds, used = time.monotonic() - began, max(limit - left for limit, left in memory_headroom())
    peak.close()
    files.replace_json(Path("saved"), {"used_mib": used >> 20, "seconds": round(seconds, 1)})


torch.manual_seed(0)
model = torch.nn.ParameterList(torch.full((1024, 1024), float(number)) for number in range(40))
state = ciuic_progress.keep(model=model, folder="out", save_steps=0)
gate, saved = b"", False
for step in state.steps(2000):
    with torch.no_grad():
        state.report(model[step % 40][0].add_(torch.rand(1024)).frac_().mean())
    if b"finish" not in gate:
        time.sleep(0.3)
        gate = files.read_bytes(Path("gate"))
    if b"save" in gate and not saved:
        save()
        saved = True
files.replace_json(Path("result"), {"sums": [zlib.crc32(weight.detach().numpy()) for weight in model]})
