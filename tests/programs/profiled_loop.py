"""`train.py KIND [OPTION…]`: slow_loop.py with a gate in each forward pass, and in the export of a trace.

With `own=N` the program runs a torch profiler from step N on; with `waits=1` that one records nothing for long.
"""

import itertools
import runpy
import sys

import gate
import torch

OPTIONS = dict(word.split("=") for word in sys.argv[2:])
steps, cross_entropy = itertools.count(), torch.nn.functional.cross_entropy
export, own = torch.profiler.profile.export_chrome_trace, None


def gated_loss(*arguments):
    global own  # noqa: PLW0603
    gate.reach(step := next(steps))
    if step == int(OPTIONS.get("own", -1)):
        schedule = torch.profiler.schedule(wait=1000, warmup=1, active=1) if "waits" in OPTIONS else None
        own = torch.profiler.profile(schedule=schedule)
        own.start()
    return cross_entropy(*arguments)


def gated_export(profile, path):
    gate.reach(0, "export")
    export(profile, path)


torch.nn.functional.cross_entropy, torch.profiler.profile.export_chrome_trace = gated_loss, gated_export
runpy.run_path("slow_loop.py", run_name="__main__")
if own is not None:
    own.stop()
    assert "waits" in OPTIONS or any(event.name == "aten::linear" for event in own.events())
