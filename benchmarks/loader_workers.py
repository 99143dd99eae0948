"""What keeping the random numbers of loader workers costs: python -P benchmarks/loader_workers.py [--no-write]

One process reads passes of a loader with one worker, in turns with and without the hook's part. The C library is
told to keep freed memory: whether it returns that after each batch depends on the heap's layout, and changes the
time of a pass by a quarter in either direction.
"""

import argparse
import ctypes
import platform
import statistics
import sys
import time
from functools import partial, partialmethod
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch.utils.data import DataLoader, dataloader

from benchmarks.document import put
from benchmarks.hook import in_turns, median_with_interval
from ciuic_hook.runtime import workers

SAMPLES = {"512 numbers": ((512,), 300), "a 224 × 224 image": ((3, 224, 224), 30)}  # and batches in a pass
MALLOC = {-1: 1 << 30, -3: 32 << 20}  # M_TRIM_THRESHOLD and M_MMAP_THRESHOLD


class Noise:
    def __init__(self, shape, count):
        self.shape, self.count = shape, count

    def __len__(self):
        return self.count

    def __getitem__(self, _):
        return torch.rand(self.shape)


def read(loader, followed):
    """Seconds for each batch, with the start of the worker."""
    began, workers.Workers.expected = time.perf_counter(), workers.Workers() if followed else None
    count = sum(1 for _ in loader)
    return (time.perf_counter() - began) / count


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=30)
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    arguments = parser.parse_args()
    for option, size in MALLOC.items():
        ctypes.CDLL(None).mallopt(option, size)
    kind = dataloader._MultiProcessingDataLoaderIter
    kind.__init__ = partialmethod(lambda *given, original=kind.__init__: workers.construct(original, *given))
    lines = [
        (
            f"`python -P benchmarks/loader_workers.py --turns {arguments.turns}` on {platform.machine()}. "
            "Wall time; medians of paired passes, with 95 % confidence intervals."
        ),
        "",
        "| a batch has 32 times | alone, ms | with ciuic / alone | added, µs |",
        "|---|---|---|---|",
    ]
    for name, (shape, batches) in SAMPLES.items():
        loader = DataLoader(Noise(shape, 32 * batches), 32, num_workers=1, multiprocessing_context="fork")
        pairs = in_turns(partial(read, loader, False), partial(read, loader, True), arguments.turns)
        ratio = median_with_interval([second / first for first, second in pairs], ".3f")
        added = median_with_interval([(second - first) * 1e6 for first, second in pairs], ".0f")
        lines += [f"| {name} | {statistics.median(it for it, _ in pairs) * 1e3:.2f} | {ratio} | {added} |"]
    print(text := "\n".join(lines))
    if not arguments.no_write:
        put("loader_workers", text)


if __name__ == "__main__":
    main()
