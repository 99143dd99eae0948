"""Copies of the runs that earlier releases wrote, and ways to damage them."""

import json
import os
import shutil
import time
from pathlib import Path

from ciuic.formats.layout import Root, RunDir

STORED = Path(__file__).parents[2] / "data" / "written-before"


def stored_run(root: Root, version: str = "0.1.0", name: str = "stored") -> RunDir:
    """A run that recovered from one crash. Its journal and its agent stopped ten minutes ago."""
    run, end = root.run(name), time.time() - 600
    shutil.copytree(STORED / version, run.path)
    if (location := run.path / "location.json").exists():  # otherwise this is a run that was moved
        location.write_text(json.dumps(json.loads(location.read_text()) | {"path": str(run.path)}))
    found = events(run)
    found[0]["run"] = name
    shift = end - found[-1]["time"]
    for event in found:
        event |= {key: event[key] + shift for key in ("time", "happened_at") if event.get(key)}
    write_journal(run, found)
    os.utime(run.attempt(1).beat("0"), (end, end))
    return run


def events(run: RunDir) -> list[dict]:
    return [json.loads(line) for line in run.journal.read_text().splitlines()]


def write_journal(run: RunDir, found: list[dict]) -> None:
    run.journal.write_text("".join(json.dumps(event) + "\n" for event in found))


def append(run: RunDir, kind: str, *, after: float = 1, **fields) -> None:
    found = events(run)
    head = {"v": 1, "seq": len(found) + 1, "time": found[-1]["time"] + after, "epoch": 1, "kind": kind}
    write_journal(run, [*found, head | fields])


def checkpoint(run: RunDir, step: int) -> Path:
    return next(run.checkpoints.glob(f"step-{step:09}-*"))


def delete_checkpoints(run: RunDir, *steps: int) -> None:
    for step in steps:
        shutil.rmtree(checkpoint(run, step))


def finish(run: RunDir, state: str = "completed") -> None:
    append(run, "attempt-ended", attempt=1, job_state="ended-ok", reason="ended")
    append(run, "state-changed", state=state, reason="ended")


def crash(run: RunDir) -> None:
    failure = next(event for event in events(run) if event["kind"] == "judged")
    fields = {key: value for key, value in failure.items() if key not in {"seq", "time"}}
    append(run, **fields | {"generation": 2, "step": 131})
    append(run, "state-changed", state="recovering", reason=failure["reason"])
