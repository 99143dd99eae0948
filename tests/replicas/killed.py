"""What is killed: a turn of the copier, and a restore as a starting rank 0 makes it. Each as a process of its own.

copy RUN KIND EPOCH PARENT | copy-in-order … (one request at a time) | restore RUN KIND NAME
"""

import math
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import obstore  # noqa: F401 - here once, not in every child

from ciuic.config import read_resolved
from ciuic.formats.layout import RunDir
from ciuic.replicas.fetch import fetch
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.s3 import S3Store
from ciuic.replicas.target import Kind, open_store
from ciuic.supervisor.replication import __main__ as command
from ciuic.supervisor.replication import copier
from tests import crash


def restore(run: RunDir, kind: Kind, name: str, environment: Mapping[str, str]) -> bool:
    store = open_store(read_resolved(run.config), kind, run.run_id, environment)
    pace = Pace(0.0, clock=time.monotonic, wait=time.sleep)
    return fetch(run, name, store, moved=lambda _: None, pace=pace).checkpoint.valid


if __name__ == "__main__":
    what, *rest = sys.argv[1:]
    if what == "copy-in-order":
        S3Store.workers = 1
    # No timed progress report: every run must make the same calls, however slow it is.
    copier._SAY_S = math.inf
    # At the lowest priority, the other tests starve a turn for seconds at a time.
    command._stay_in_the_background = lambda parent: None
    crash.begin()
    if what == "restore":
        code = 0 if restore(RunDir(path=Path(rest[0])), Kind(rest[1]), rest[2], os.environ) else 1
    else:
        code = command.main(rest)
    crash.end()
    sys.exit(code)
