"""What a redirected `--follow` costs a program: python -P benchmarks/output.py [--tries 3] [--no-write]

Each program runs alone, under torchrun and under ciuic, in turns. Its output is compared each time.
"""

import argparse
import os
import platform
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put

PROGRAMS = {
    "nothing": "pass",
    "a million short lines": "for number in range(10**6): print(number * 7)",
    "80 MB in long lines": "for number in range(4000): print(number, [0.123456789] * 1536)",
}
TARGETS = {"file": "> out; cksum < out", "pipe": "| cksum"}
WRAPPERS = (
    (),
    (sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"),
    (*runs.CIUIC, "run", "--follow", "--executor", "local", "--"),
)


def timed(command: list[str], target: str) -> tuple[float, bytes]:
    """Seconds, and the output's checksum."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with tempfile.TemporaryDirectory() as folder:
        began = time.perf_counter()
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", f"{shlex.join(command)} {target}"],
            cwd=folder,
            env=environment | {"CIUIC_ROOT": f"{folder}/runs"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
        )
        return time.perf_counter() - began, done.stdout


def row(program: str, target: str, tries: int) -> str:
    command = [sys.executable, "-c", PROGRAMS[program]]
    turns = [[timed([*wrapper, *command], TARGETS[target]) for wrapper in WRAPPERS] for _ in range(tries)]
    if len({checksum for turn in turns for _, checksum in turn}) != 1:
        raise SystemExit(f"{program}, {target}: the outputs differ")
    alone, peer, ours = (median(seconds for seconds, _ in column) for column in zip(*turns, strict=True))
    added = f"{peer - alone:.2f} | {ours - alone:.2f} | {(ours - alone) / (peer - alone):.2f}"
    return f"| {program} | {target} | {alone:.2f} | {added} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    arguments = parser.parse_args()
    lines = [
        f"`python -P benchmarks/output.py --tries {arguments.tries}` on {platform.machine()}. Medians, in seconds.",
        "",
        "| the program prints | into a | alone | added by torchrun | added by ciuic | ciuic / torchrun |",
        "|---|---|---|---|---|---|",
        *(row(program, target, arguments.tries) for program in PROGRAMS for target in TARGETS),
    ]
    text = "\n".join(lines)
    print(text)
    if not arguments.no_write:
        put("output", text)


if __name__ == "__main__":
    main()
