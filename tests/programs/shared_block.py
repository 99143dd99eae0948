"""Rank 0 owns the block of shared memory that the argument names, and a child keeps it open, as a loader's worker does."""

import os
import signal
import sys
from multiprocessing.shared_memory import SharedMemory

import gate

import ciuic_progress

if "torch" in sys.argv:  # for a warm restart
    import torch  # noqa: F401

page = ciuic_progress.page_from_environment()
if os.environ["RANK"] == "0":
    block = SharedMemory(sys.argv[1], create=True, size=4096)
    if not (child := os.fork()):
        signal.pause()
for step in range(4):
    page.mark(step=step, phase=ciuic_progress.Phase.FORWARD)
    gate.reach(step)
if os.environ["RANK"] == "0":
    os.kill(child, signal.SIGKILL)
    block.unlink()
