"""Counts to 50, but not beyond the number in the file `gate`. Node 0 saves every fifth step, and on SIGUSR1.

Each process keeps writing its state to a file of its own in `trace`, also while it waits.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from ciuic.system import files
from ciuic_progress import Phase, page_from_environment

asked: list[int] = []
signal.signal(signal.SIGUSR1, lambda number, _: asked.append(number))
page, node = page_from_environment(), int(os.environ.get("NODE_RANK", "0"))
step = max((int(path.stem.removeprefix("step-")) for path in Path("out").glob("step-*.json")), default=0)
at = [int(os.environ[name]) for name in ("CIUIC_ATTEMPT", "CIUIC_GENERATION")]
start = {"at": at, "node": node, "pid": os.getpid(), "resumed": step, "began": time.time()}
with Path(f"trace/{time.time_ns()}").open("wb", buffering=0) as trace:
    while step < 50:
        time.sleep(0.3)
        stops = False
        if step < int(files.read_bytes(Path("gate")) or 0):
            step, stops = step + 1, bool(asked)
            page.mark(step=step, phase=Phase.FORWARD)
            if node == 0 and (stops or step % 5 == 0):
                files.replace_json(Path(f"out/step-{step}.json"), {})
        state = start | {"step": step, "asked": bool(asked), "seen": time.time()}
        os.pwrite(trace.fileno(), f"{json.dumps(state):255}\n".encode(), 0)
        os.fsync(trace.fileno())
        if stops:
            sys.exit(75)
