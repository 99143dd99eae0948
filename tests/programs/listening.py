"""A program of one rank without torch that saves when it is asked to: the lines of the documents."""

import sys
from pathlib import Path

import gate

from ciuic.states import ExitCode, Phase
from ciuic_progress import StopFlag, page_from_environment

page, stop = page_from_environment(), StopFlag.listen()
out, steps = Path(sys.argv[1]), int(sys.argv[2])
out.mkdir(exist_ok=True, parents=True)
begin = max((int(path.suffix[1:]) for path in out.glob("saved.*")), default=0)
print(f"begins at step {begin}", flush=True)
for step in range(begin + 1, steps + 1):
    page.mark(step=step, phase=Phase.FORWARD)
    gate.reach(step)
    if stop.requested:
        (out / f"saved.{step}").touch()
        raise SystemExit(ExitCode.SAVED)
