"""The program's side of the gates in tests/harness, which copies this file beside the program. Python 3.9, no packages.

A gate is a FIFO in the folder `gates` beside this file. Its name is its number and a pattern of the places that it holds.
"""

import fnmatch
import json
import os
import sys
from pathlib import Path

FOLDER = Path(__file__).absolute().with_name("gates")


def reach(step, phase="step"):
    """Block while the test holds this place. `step` counts finished steps; the phase "step" precedes the next one."""
    if not FOLDER.is_dir():
        return
    attempt, generation = (int(os.environ.get(name, "0")) for name in ("CIUIC_ATTEMPT", "CIUIC_GENERATION"))
    here = {"rank": _rank(), "pid": os.getpid(), "attempt": attempt, "generation": generation}
    here["started"] = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    place = "{}-{}-r{rank}-a{attempt}-g{generation}".format(phase, step, **here)
    for path in sorted(FOLDER.glob("*.fifo")):
        if fnmatch.fnmatchcase(place, path.stem.partition(".")[2]):
            _wait(path, here)


def _wait(path, here):
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:  # the test has just opened the gate
        return
    with open(descriptor, "rb") as fifo:
        with path.with_suffix(".arrivals").open("a") as arrivals:
            arrivals.write(json.dumps(here) + "\n")
        os.set_blocking(descriptor, True)
        fifo.read()  # ends when the test closes the other end, or dies


def _rank():
    dist = sys.modules.get("torch.distributed")
    if dist is not None and dist.is_available() and dist.is_initialized():
        return dist.get_rank()
    return int(os.environ.get("RANK") or os.environ.get("SLURM_PROCID") or 0)
