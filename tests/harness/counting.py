"""`python counting.py FOLDER ARGUMENT...` is the `ciuic` command. It adds a byte to FOLDER/RUN_ID after each iteration.

The supervisor's own counter cannot serve as a barrier: it also moves in passes that leave a run out.
"""

import sys
from pathlib import Path

from ciuic.cli.main import main
from ciuic.supervisor.service.reconcile import RunReconciler


def count_into(folder: Path) -> None:
    plain_tick = RunReconciler.tick

    def tick(self):
        plain_tick(self)
        if self.looked:
            with (folder / self.run.run_id).open("a") as file:
                file.write(".")

    RunReconciler.tick = tick


if __name__ == "__main__":
    count_into(Path(sys.argv.pop(1)))
    main()
