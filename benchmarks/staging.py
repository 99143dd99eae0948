"""Sample reads from a slow source against the node's own disk, and the copying itself beside cp and rsync.

    .venv/bin/python -P benchmarks/staging.py [--dir DIR] [--megabytes 400] [--latency-ms 8] [--samples 500] [--no-write]

The source's latency is injected: each of its reads sleeps before it is passed on (no network file system is mounted).
Files leave the page cache before each part; what the disk below keeps cached is the same for all.
"""

import argparse
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put
from ciuic.formats.data import staged
from ciuic.formats.data.sampling import Sampler
from ciuic.formats.data.staged import Sums
from ciuic.node.stage import Stager
from ciuic.replicas.data_sources import FolderSource
from ciuic.system.files import replace_json
from ciuic.trainer.batch.plan import Plan
from ciuic.trainer.data.batches import Batches
from ciuic.trainer.data.reader import ShardReader, TokenReader
from ciuic.trainer.measure.reads import distribution, forget

LENGTH = 4096


class Slow(ShardReader):
    """The source answers late."""

    latency_s = 0.0

    def _from_source(self, shard, start, count):
        time.sleep(self.latency_s)
        return super()._from_source(shard, start, count)


def make(directory: Path, megabytes: int) -> None:
    """A prepared data set of random tokens, in shards of 50 MB."""
    directory.mkdir()
    numbers = np.random.default_rng(0)
    shards = []
    for number in range(max(1, megabytes // 50)):
        data = numbers.integers(0, 1 << 16, size=25_000_000, dtype=np.uint16).tobytes()
        name = f"train-{number:05d}.bin"
        (directory / name).write_bytes(data)
        sums = Sums(staged.Shard(file=name, size=len(data), xxh3="0"))
        sums.update(data)
        shards.append({"file": name, "tokens": len(data) // 2, "bytes": len(data), "xxh3": sums.xxh3})
    index = {
        "version": 1, "dtype": "uint16", "tokenizer": {"kind": "byte", "vocab_size": 65_536, "end": 0},
        "documents": {}, "splits": {"train": {"shards": shards}, "validation": {"shards": []}},
    }  # fmt: skip
    replace_json(directory / "index.json", index)


def reads(data: Path, stage: Path, latency_s: float, samples: int) -> dict:
    Slow.latency_s = latency_s
    place = staged.place(stage, (data / "index.json").read_bytes())
    chance = random.Random(1)
    found = {}
    for name, at in (("source", None), ("staged", place)):
        reader = TokenReader(data, "train", length=LENGTH)
        reader.bytes = Slow(FolderSource(data), at)
        numbers = [chance.randrange(reader.samples) for _ in range(samples)]
        forget(data)
        forget(place)
        found[name] = distribution(reader.sample, numbers)
    return found


def waits(data: Path, stage: Path, latency_s: float, *, steps: int, step_s: float, samples: int) -> dict:
    """Seconds a step for which the trainer's own loader keeps a step of `step_s` waiting, from either place."""
    Slow.latency_s = latency_s
    place = staged.place(stage, (data / "index.json").read_bytes())
    found = {}
    for name, at in (("source", None), ("staged", place)):
        reader = TokenReader(data, "train", length=LENGTH)
        reader.bytes = Slow(FolderSource(data), at)
        batches = Batches(reader, Sampler(samples=reader.samples, seed=0), rank=0, device=torch.device("cpu"))
        plan = Plan(samples=(samples,), micro_steps=1)
        forget(data)
        forget(place)
        position, taken = 0, []
        for _ in range(steps):
            begun = time.perf_counter()
            position = batches.window(position, plan).taken.end
            taken.append(time.perf_counter() - begun)
            time.sleep(step_s)  # the device computes
        found[name] = statistics.median(taken[1:])
    return found


def copied(data: Path, target: Path, how: str) -> float:
    """Seconds until everything is on the disk (synced)."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    forget(data)
    begun = time.perf_counter()
    if how == "ciuic":
        assert Stager(source=FolderSource(data), stage=target, order=staged.shards_of).turn().complete
    elif how == "cp":
        subprocess.run(["cp", "-r", str(data), str(target)], check=True)
    else:
        subprocess.run([how, "-a", f"{data}/", str(target)], check=True)
    subprocess.run(["sync", "-f", str(target)], check=True)
    return time.perf_counter() - begun


def row(name: str, source: float, local: float) -> str:
    return f"| {name} | {source * 1e3:.2f} ms | {local * 1e3:.2f} ms | {source / local:.1f} |"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", type=Path)
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--latency-ms", type=float, default=8.0)
    parser.add_argument("--samples", type=int, default=500)
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    given = parser.parse_args()
    latency_s = given.latency_ms / 1e3
    with tempfile.TemporaryDirectory(dir=given.dir) as folder:
        data, stage = Path(folder) / "data", Path(folder) / "stage"
        make(data, given.megabytes)
        size = sum(path.stat().st_size for path in data.glob("*.bin"))
        tools = [tool for tool in ("ciuic", "cp", "rsync") if tool == "ciuic" or shutil.which(tool)]
        rounds = [{tool: copied(data, Path(folder) / f"to-{tool}", tool) for tool in tools} for _ in range(3)]
        speeds = {tool: size / min(one[tool] for one in rounds) / 1e6 for tool in tools}
        stage.mkdir()
        Stager(source=FolderSource(data), stage=stage, order=staged.shards_of).turn()
        lines = [f"| | source + {given.latency_ms:g} ms | local disk | ratio |", "|---|---|---|---|"]
        times = reads(data, stage, latency_s, given.samples)
        for percentile in ("p50", "p99"):
            source, local = (times[place][f"{percentile}_s"] for place in ("source", "staged"))
            lines.append(row(f"{percentile} of {given.samples} reads", source, local))
        for samples in (8, 32):
            wait = waits(data, stage, latency_s, steps=20, step_s=0.2, samples=samples)
            lines.append(
                row(f"median wait per 0.2 s step, {samples} samples", wait["source"], wait["staged"])
            )
    copies = ", ".join(f"{tool} {speed:,.0f} MB/s" for tool, speed in speeds.items())
    lines += [
        "",
        f"Copying and syncing {size / 1e6:,.0f} MB, best of three: {copies}. Only ciuic verifies checksums.",
    ]
    text = "\n".join(lines)
    print(text)
    if not given.no_write:
        put("staging", text)


if __name__ == "__main__":
    main()
