"""A plain program for `srun`. It reports steps, resumes from out/step-N.json, and exhausts memory on SIGUSR2."""

import os
import signal
import time
from itertools import count
from pathlib import Path

from ciuic_progress import Phase, page_from_environment


def exhaust_memory(*_: object) -> None:
    taken = []
    while True:
        taken.append(b"x" * (16 << 20))


signal.signal(signal.SIGUSR2, exhaust_memory)
page, out = page_from_environment(), Path("out")
newest = max(out.glob("step-*.json"), default=None)
for step in count((int(newest.read_text()) if newest else 0) + 1):
    time.sleep(0.5)
    page.mark(step=step, phase=Phase.FORWARD)
    if os.environ.get("SLURM_PROCID", "0") == "0" and step % 10 == 0:
        (out / "partial").write_text(str(step))
        (out / "partial").replace(out / f"step-{step:06d}.json")
