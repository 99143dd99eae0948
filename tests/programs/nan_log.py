"""Without torch: its loss is NaN in the steps from --nan, which ruins its weights unless they are --masked."""

import argparse
import contextlib
import json
import os
import sys
import time
from pathlib import Path

FORMATS = {
    "bar": "\r 50%|#####     | {step}/{steps} [00:01<00:01, 2.00it/s, loss={loss}]",
    "words": "iter {step}: loss {loss:.4f}, time 20ms\n",
    "trainer": "{{'loss': {filtered}, 'grad_norm': {loss}, 'step': {step}}}\n",
}


def is_protected(state):
    with contextlib.suppress(OSError, ValueError):  # a copy may be removed or unfinished
        kept = Path(os.environ["CIUIC_RUN_DIR"]).glob("protected/kept/*/a*/*.json")
        return any(json.loads(path.read_text())["step"] == state["step"] for path in kept)


parser = argparse.ArgumentParser()
parser.add_argument("--format", default="words")
parser.add_argument("--name", default="step-{}.json")
parser.add_argument("--steps", type=int, default=40)
parser.add_argument("--nan", type=int, nargs="*", default=[18])
parser.add_argument("--masked", action="store_true")
parser.add_argument("--once", action="store_true")
options = parser.parse_args()
found = [json.loads(path.read_text()) for path in Path().glob(options.name.format("*"))]
state = max(found, key=lambda item: item["step"], default={"step": 0, "weight": 1.0})
faults = [] if options.once and Path("starts").exists() else options.nan
with Path("starts").open("a") as starts:
    print(state["step"], file=starts)
for step in range(state["step"] + 1, options.steps + 1):
    loss = float("nan") if step in faults else state["weight"] / step
    state = {"step": step, "weight": state["weight"] + (0 if options.masked else 0 * loss)}
    line = FORMATS[options.format].format(
        step=step,
        steps=options.steps,
        loss=loss,
        filtered=loss if loss == loss else 0.0,  # noqa: PLR0124
    )
    sys.stdout.write(line)
    sys.stdout.flush()
    if step % 5 == 0:
        Path(options.name.format(step)).write_text(json.dumps(state))
        if "{}" in options.name:
            Path(options.name.format(step - 10)).unlink(missing_ok=True)
        while step <= 15 and not is_protected(state):  # as a real program, it is slower than the agent
            time.sleep(0.02)
    time.sleep(0.02)
