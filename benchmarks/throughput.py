"""Throughput under ciuic with all defaults, against the same training under torchrun alone.

    python -P benchmarks/throughput.py   # rewrites the table in docs/benchmarks.md
    python -P benchmarks/throughput.py --pairs 1 --only Trainer --no-write

The machine's speed drifts by more than ciuic costs. So both jobs exist at once and take turns: all processes of one,
its agent, snapshot server and supervisor included, are stopped while the other runs. Each pair has new processes.
"""

import argparse
import math
import os
import platform
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.unchanged.stock import MARK, TORCHRUN, Training

TURN_S = 1.0
SETTLED = 25  # steps, after which the buffers exist and the interval between snapshots is known
CASES = [(program, ranks) for program in ("Trainer script", "built-in trainer") for ranks in (1, 2)]


@dataclass(frozen=True)
class Job:
    folder: Path
    traces: Callable[[], list[Path]]  # one for each start

    @property
    def step(self) -> int:
        traces = self.traces()
        if len(traces) > 1:
            raise SystemExit(f"{self.folder}: the job was restarted")
        return runs.newest_step(traces[0]) if traces else 0

    def processes(self) -> list[int]:
        """Parents first. They all inherit the variable."""
        mark, found = f"{MARK}={self.folder}".encode(), []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                found += [int(path.name)] if mark in (path / "environ").read_bytes().split(b"\0") else []
        return sorted(found)


@contextmanager
def started(program: str, ranks: int, folder: Path, *, supervised: bool) -> Iterator[Job]:
    torchrun = [*TORCHRUN[:-1], str(ranks)]
    if program == "Trainer script":
        training = Training(folder=folder, hidden=128, tokens=128, steps=100_000, save_steps=100, ranks=ranks)
        with training.supervised(()) if supervised else training.under([*torchrun, *training.script]):
            yield Job(folder, training.starts)
        return
    folder.mkdir()
    settings = (*runs.SETTINGS[:2], f"job.ranks_per_node={ranks}", "checkpoint.interval_steps=100")
    os.environ[MARK] = str(folder)
    with ExitStack() as stack:
        try:
            launched = stack.enter_context(
                runs.supervised(folder / "runs", settings)
                if supervised
                else runs.under_peer([*torchrun, "-m", "ciuic.trainer"], folder / "run", settings)
            )
        finally:
            del os.environ[MARK]
        yield Job(folder, lambda: list(runs.generations(launched.run).values()))


def pair(program: str, ranks: int, folder: Path, turns: int) -> tuple[float, float]:
    """Steps per second without ciuic and with it."""
    folder.mkdir()
    with ExitStack() as stack:
        jobs = [
            stack.enter_context(started(program, ranks, folder / name, supervised=name == "supervised"))
            for name in ("alone", "supervised")
        ]
        if not runs.wait(lambda: all(job.step >= SETTLED for job in jobs), runs.GIVE_UP_S, 0.2):
            raise SystemExit(f"{folder}: a job has not started")
        pids, seconds = [job.processes() for job in jobs], [0.0, 0.0]
        for own in pids:
            runs.send(own, signal.SIGSTOP)
            stack.callback(runs.send, own[::-1], signal.SIGCONT)
        first = [job.step for job in jobs]
        for side in (0, 1) * turns:
            began = time.monotonic()
            runs.send(pids[side][::-1], signal.SIGCONT)
            time.sleep(TURN_S)
            runs.send(pids[side], signal.SIGSTOP)
            seconds[side] += time.monotonic() - began
        alone, supervised = (
            (job.step - step) / took for job, step, took in zip(jobs, first, seconds, strict=True)
        )
    return alone, supervised


def row(program: str, ranks: int, folder: Path, pairs: int, turns: int) -> str:
    found = [
        pair(program, ranks, folder / f"{program[0]}-{ranks}-{number}", turns) for number in range(pairs)
    ]
    ratios = [supervised / alone for alone, supervised in found]
    error = f" ± {stdev(ratios) / math.sqrt(pairs):.3f}" if pairs > 1 else ""
    step_ms = 1e3 / mean(alone for alone, _ in found)
    line = f"| {program} | {ranks} | {step_ms:.0f} ms | {mean(ratios):.3f}{error} | {min(ratios):.3f} to {max(ratios):.3f} |"
    print(line, flush=True)
    return line


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--pairs", type=int, default=3, help="pairs of jobs in each row")
    parser.add_argument("--turns", type=int, default=30, help="of each job, a second long")
    parser.add_argument("--only", default="", help='only rows whose "PROGRAM RANKS" contains this')
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    options = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-throughput-"))
    print(f"logs: {scratch}", flush=True)
    command = f"python -P benchmarks/throughput.py --pairs {options.pairs} --turns {options.turns}"
    lines = [
        f"`{command}` on {os.cpu_count()} cores ({platform.machine()}): means of the pairs, with the standard error.",
        "",
        "| program | ranks | step | throughput, supervised / unsupervised | range |",
        "|---|---|---|---|---|",
        *(
            row(program, ranks, scratch, options.pairs, options.turns)
            for program, ranks in CASES
            if options.only in f"{program} {ranks}"
        ),
    ]
    if not options.no_write:
        text = "\n".join(lines)
        put("throughput", text)
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
