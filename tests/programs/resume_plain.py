"""Saves every ten steps, keeps two checkpoints, and resumes only if told to. It crashes at the steps in `crash-*`."""

import argparse
import json
import runpy
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("--name", default="step-{}.json")
parser.add_argument("--resume", type=Path)
options = parser.parse_args()
step, saved = json.loads(options.resume.read_text())["step"] if options.resume else 0, []
with Path("starts").open("a") as starts:
    print(step, file=starts)
while step < 50:
    step += 10
    saved.append(Path(options.name.format(step)))
    saved[-1].write_text(json.dumps({"step": step}))
    if len(set(saved)) > 2:
        saved.pop(0).unlink()
    runpy.run_path("gate.py")["reach"](step)
    if Path(f"crash-{step}").exists():
        Path(f"crash-{step}").unlink()
        raise RuntimeError("bad batch")
