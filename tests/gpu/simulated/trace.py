"""Records host syncs, collectives and stream hazards, with the step and phase that the rank last reported."""

import json
import os
import sys
import time
from pathlib import Path

from ciuic_progress import ProgressRecord
from tests.gpu.device import REPOSITORY, TRACE

_PLUMBING = (
    "/tests/gpu/simulated/",
    "site-packages/torch/",
    "/deepspeed/comm/",
    "/deepspeed/accelerator/",
    "/contextlib.py",
    "/typing_extensions.py",
)

peaks = {"device_bytes": 0, "host_bytes": 0}  # of live tensors, since the process started
_position = {"step": 0, "phase": "start"}


def record(kind, name, **details):
    if folder := os.environ.get(TRACE):
        who = {
            "rank": int(os.environ.get("RANK", "0")),
            "generation": int(os.environ.get("CIUIC_GENERATION", "0")),
        }
        event = {"kind": kind, "name": name, "site": site(), **who, **_position, **peaks, **details}
        with (Path(folder) / f"{os.getpid()}.jsonl").open("a") as file:
            file.write(json.dumps({"at": time.monotonic_ns(), **event}) + "\n")


def site():
    """The line outside torch that caused the event."""
    frame = sys._getframe()
    while frame.f_back and any(part in frame.f_code.co_filename for part in _PLUMBING):
        frame = frame.f_back
    path = frame.f_code.co_filename.rpartition("site-packages/")[2].removeprefix(f"{REPOSITORY}/")
    return f"{path}:{frame.f_lineno}"


def follow_progress():
    mark, enter = ProgressRecord.mark, ProgressRecord.enter

    def noted_mark(page, *, step, phase, **more):
        _position.update(step=step, phase=phase.name.lower())
        return mark(page, step=step, phase=phase, **more)

    def noted_enter(page, phase, *rest, **more):
        _position.update(phase=phase.name.lower())
        return enter(page, phase, *rest, **more)

    ProgressRecord.mark, ProgressRecord.enter = noted_mark, noted_enter
