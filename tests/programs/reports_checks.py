"""Reports resumes as the hook does. The argument maps a generation to its findings: `first`, `last` or `stop`."""

import json
import os
import sys

import gate

from ciuic_hook.resume.run_context import current_context
from ciuic_hook.shared.saves.ledger import Kind
from ciuic_progress import Phase, page_from_environment

job, page = current_context(), page_from_environment()
plan, start = json.loads(sys.argv[1]).get(str(job.at[1]), {}), 0 if job.at == (1, 1) else 2


def report(kind, **facts):
    job.report(job.entry(kind, training="t", framework="loop", **facts))


report(Kind.STARTED)
if "stop" in plan:
    report(Kind(plan["stop"]), reason="head.weight", path="out/step-2")
    os._exit(1 if plan["stop"] == "rejected" else 77)
if "first" in plan:
    report(Kind.CHECKED, source={"step": start, **plan["first"]})
report(Kind.STARTED, step=start, source={"tier": "disk" if start else ""})
for step in range(start, 6):
    page.mark(phase=Phase.FORWARD, step=step)
    gate.reach(step)
if "last" in plan:
    for _ in range(300):  # more than the agent relays in one turn
        report(Kind.IMPORTED)
    report(Kind.CHECKED, source={"step": start, **plan["last"]})
os._exit(0)
