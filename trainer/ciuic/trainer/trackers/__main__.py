"""The process beside rank 0 that feeds the services: ends, with what is left, when rank 0 has closed its standard input.

python -P -m ciuic.trainer.trackers RUN_DIR ATTEMPT GENERATION RESUMED_AT
"""

import os
import sys
import threading
from pathlib import Path

from ciuic.config import read_resolved
from ciuic.formats.layout import RunDir
from ciuic.trainer.trackers.services import feed


def main() -> None:
    """Feed every service that the run wants, each by a thread of its own."""
    directory, (attempt, generation, resumed_at) = Path(sys.argv[1]), map(int, sys.argv[2:])
    os.nice(10)
    run, over = RunDir(path=directory), threading.Event()
    run.trackers.mkdir(exist_ok=True)
    wanted = read_resolved(run.config).trackers
    threads = [
        threading.Thread(
            target=feed,
            args=(name, run, wanted, (attempt, generation)),
            kwargs={"resumed_at": resumed_at, "over": over},
        )
        for name in wanted.services
    ]
    for thread in threads:
        thread.start()
    sys.stdin.buffer.read()
    over.set()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
