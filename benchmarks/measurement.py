"""Accuracy of `ciuic bench comm` beside a plain timed loop, and the cost of `ciuic profile`.

    python -P benchmarks/measurement.py [--tries 3] [--no-write]

Both use two ranks on CPU. The profiles are taken from one supervised run of configs/tiny-local.toml.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from ciuic.formats.layout import RunDir

MESSAGE_MIB = 8
CALLS = 100
PROFILED_STEPS = 10
PLAIN_STEPS = 30  # before each profile, as its baseline


def ciuic(*arguments: str) -> Any:
    """The JSON output of a command."""
    return json.loads(subprocess.check_output([*runs.CIUIC, *arguments, "--json"]))


def plain_rank(rank: int, folder: Path) -> None:
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)
    data = torch.zeros((MESSAGE_MIB << 20) // 4)
    for _ in range(3):
        dist.all_reduce(data)
    dist.barrier()
    start = time.perf_counter()
    for _ in range(CALLS):
        dist.all_reduce(data)
    (folder / f"seconds-{rank}").write_text(str((time.perf_counter() - start) / CALLS))
    dist.destroy_process_group()


def plain_all_reduce() -> float:
    """Seconds per call in a loop that uses nothing of ciuic."""
    from torch.multiprocessing import spawn

    with tempfile.TemporaryDirectory() as folder:
        spawn(plain_rank, args=(Path(folder),), nprocs=2)
        return float(Path(folder, "seconds-0").read_text())


def reported_all_reduce() -> float:
    """Seconds per call according to `ciuic bench comm`."""
    options = ("--ranks", "2", "--backend", "gloo", "--collectives", "all-reduce")
    (row,) = ciuic("bench", "comm", *options, "--sizes", f"{MESSAGE_MIB}M")["rows"]
    return float(row["seconds"])


def reached(run: RunDir, step: int) -> bool:
    return any(runs.newest_step(path) >= step for path in runs.generations(run).values())


def profiles(tries: int) -> list[dict[str, Any]]:
    """Rank 0's summary of each profile."""
    summaries, last_step = [], 0
    with (
        tempfile.TemporaryDirectory() as folder,
        runs.supervised(
            Path(folder, "runs"), (*runs.SETTINGS, "checkpoint.interval_steps=100000")
        ) as launched,
    ):
        run = launched.run
        options = ("--root", str(run.path.parent), "--steps", str(PROFILED_STEPS), "--ranks", "0,1")
        for _ in range(tries):
            launched.until(partial(reached, run, last_step + PLAIN_STEPS), "unprofiled steps", every_s=0.5)
            (profile,) = ciuic("profile", run.run_id, *options)["profiles"]
            summaries.append(profile["ranks"][0])
            last_step = summaries[-1]["first_step"] + PROFILED_STEPS
    return summaries


def spread(values: Sequence[float], digits: int = 2) -> str:
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def table(tries: int) -> str:
    pairs = [(reported_all_reduce(), plain_all_reduce()) for _ in range(tries)]
    summaries = profiles(tries)
    rows = {
        f"plain loop: Gloo all-reduce of {MESSAGE_MIB} MiB, ms": spread([plain * 1e3 for _, plain in pairs]),
        "`ciuic bench comm` / plain loop": spread([reported / plain for reported, plain in pairs]),
        "unprofiled step, s": spread([each["plain_s"] for each in summaries]),
        "profiled step / unprofiled step": spread(
            [each["profiled_s"] / each["plain_s"] for each in summaries]
        ),
        f"pause to write a profile of {PROFILED_STEPS} steps, s": spread(
            [each["stopped_s"] for each in summaries]
        ),
        "share of a step that the phases cover": spread([each["timing"]["covered"] for each in summaries], 3),
    }
    method = (
        f"`python -P benchmarks/measurement.py --tries {tries}` on {os.cpu_count()} cores: two ranks on CPU; "
        "`ciuic profile` runs on both ranks of `configs/tiny-local.toml`."
    )
    lines = [f"| {name} | {value} |" for name, value in rows.items()]
    return "\n".join([method, "", "| measurement | median (range) |", "|---|---|", *lines])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    options = parser.parse_args()
    text = table(options.tries)
    print(text)
    if not options.no_write:
        put("measurement", text)


if __name__ == "__main__":
    main()
