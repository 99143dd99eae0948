"""Sums up one rank's trace: its facts come as JSON on standard input. In a process of its own, which has no GIL to hold."""

import gzip
import json
import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path

from ciuic.formats.protocol.profile import RankProfile, raw_trace_of, trace_of, write_profile
from ciuic.trainer.profiling.summary import name_regions, summarise


def main() -> None:
    """Compress the trace, write what it says, and make room for the next profile."""
    os.nice(10)
    task = json.load(sys.stdin)
    profile, place = RankProfile(**task["profile"]), Path(task["directory"])
    raw = raw_trace_of(place, profile.rank)
    trace = json.loads(raw.read_bytes())
    name_regions(trace, task["regions"])
    trace_of(place, profile.rank).write_bytes(gzip.compress(json.dumps(trace).encode(), 3))
    raw.unlink()
    write_profile(place, replace(profile, timing=summarise(trace)))
    if profile.rank == profile.ranks[0]:
        for old in sorted(place.parent.iterdir())[: -task["keep"]]:
            shutil.rmtree(old, ignore_errors=True)


if __name__ == "__main__":
    main()
