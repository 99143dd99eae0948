"""A training program for `srun python`, standard library only. It resumes by itself and ends when `finish` exists.

With `--reports` it reports its steps and saves on request, as a framework under the start-up hook does.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

rank = int(os.environ.get("RANK") or os.environ["SLURM_PROCID"])
checkpoint = Path("checkpoint")
step = int(checkpoint.read_text()) if checkpoint.exists() else 0
page = stop = None
if "--reports" in sys.argv:
    import ciuic_progress

    page, stop = ciuic_progress.page_from_environment(), ciuic_progress.StopFlag.listen()


def save_and_exit(_number: int, _frame: object) -> None:
    Path(f"signalled-{rank}").touch()
    sys.exit(0)


signal.signal(signal.SIGUSR2, save_and_exit)
with Path("starts.jsonl").open("a") as starts:
    facts = {
        "rank": rank,
        "pid": os.getpid(),
        "step": step,
        "arguments": sys.argv[1:],
        "env": dict(os.environ),
    }
    starts.write(json.dumps(facts) + "\n")
while True:
    step += 1
    if rank == 0:
        print(f" iteration {step:8d}/  100000 | lm loss: {1 / step:.4f} |", flush=True)
        Path("partial").write_text(str(step))
        Path("partial").replace(checkpoint)
    if page is not None:
        Path(f"reached-{step}").touch()
        page.mark(step=step, phase=ciuic_progress.Phase.FORWARD)
    if stop is not None and stop.requested:
        Path(f"saved-{rank}").touch()
        sys.exit(75)
    # The ranks do not wait for each other. An exit before a step that one of them has reached would be a failure.
    if Path("finish").exists() and not Path(f"reached-{step + 1}").exists():
        if rank == 0:  # or an exit before the logged total would be continued
            print("early stopping", flush=True)
        break
    time.sleep(0.1)
