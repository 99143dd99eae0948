"""Benchmarks that replace or call the product's internals run to their end, at the smallest size."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("command", "row"),
    [
        ("training.py --tries 1 --steps 8 --dry", "| Hugging Face Trainer |"),
        ("snapshots.py --tries 1 --only 94 --no-write", "| 1,131 |"),
        ("staging.py --megabytes 50 --samples 20 --no-write", "| p99 of 20 reads |"),
        (f"hook.py --turns 10 --python {os.path.relpath(sys.executable, ROOT)} --no-write", "| a rank |"),
        ("loader_workers.py --turns 1 --no-write", "| 512 numbers |"),
        ("loading.py --tries 1 --ranks 3 --layers 1 --no-write", "| 3 |"),
        ("output.py --tries 1 --no-write", "| a million short lines | pipe |"),
        ("real_size.py --model tiny --save-steps 20 --kills 1 --no-write", "| both, as a product |"),
        ("commands.py --tries 1 --runs 3 --steps 200 --no-write", "| `status RUN` |"),
        (
            "fault_rates.py --step 9 --snapshot 9 --restart 9 --plain-restart 9 --monitoring 0 --no-write",
            "| 2 min | ciuic | 1.0",
        ),
        ("measurement.py --tries 1 --no-write", "| profiled step / unprofiled step |"),
        pytest.param(
            "slow_runs.py --only ciuic --case 1 2 3 7 --slowdowns 50 --rounds 2 --steps 5",
            "| 2 | ciuic |",
            marks=[
                pytest.mark.netns,
                pytest.mark.skipif(
                    os.geteuid() != 0 or not shutil.which("tc"), reason="needs root and iproute2"
                ),
            ],
        ),
    ],
)
def test_a_benchmark_prints_its_table(command, row):
    done = subprocess.run(
        [sys.executable, "-P", *f"benchmarks/{command}".split()],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert row in done.stdout
