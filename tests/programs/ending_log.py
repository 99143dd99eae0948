"""A program without torch that prints Megatron's lines or a bar, and ends as its arguments say."""

import os
import sys
import threading
import time
from pathlib import Path

import ciuic_progress

WANTED = set(sys.argv[1:])
rank = int(os.environ.get("RANK", "0"))
step = start = max((int(path.stem[5:]) for path in Path().glob("step-*.json")), default=0)
again = Path("again").exists()
if rank == 0:
    with Path("starts").open("a") as file:
        print(step, file=file)
if "skips" in WANTED and again:
    sys.exit(0)
page = ciuic_progress.page_from_environment() if "leaves" in WANTED else None

while step < 30:
    if page:
        page.mark(step=step, phase=ciuic_progress.Phase.FORWARD)
    time.sleep(0.1)
    step += 1
    if "bar" in WANTED:
        print(f"\rtrain: {step * 100 // 30}%|#| {step}/30 [00:01<00:02, 9.00it/s]", end="", flush=True)
    elif not page:
        print(f" iteration {step:8d}/      30 | lm loss: 2.0E+00 |", flush=True)
    if step % 10 == 0 and rank == 0 and "unsaved" not in WANTED:
        Path(f"step-{step}.json").write_text("{}")
    if step == 15 and not again and WANTED & {"skips", "leaves"}:
        time.sleep(1)
        if page and rank == 0:
            time.sleep(600)
        Path("again").touch()
        sys.exit(0 if page else 1)
    if step == 15 and not again and "raises" in WANTED:
        Path("again").touch()
        threading.Thread(target=time.sleep, args=(600,)).start()
        raise ValueError("bad batch")
    if step == start + 10 < 30 and WANTED & {"timed", "silent"}:
        print("\n[exiting program after 2 minutes]" if "timed" in WANTED else "")
        sys.exit(0)
while "lingers" in WANTED and not Path("go").exists():
    time.sleep(0.2)
