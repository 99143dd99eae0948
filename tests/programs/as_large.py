"""as_large.py PROGRAM ...: its snapshots are taken as those of a large model are, beside a free core.

Each copy begins as late as it may: when somebody waits for it.
"""

import runpy
import sys
import threading

from ciuic_hook.shared.snapshots import capture, transfer, writer

writer.LARGE = transfer.LARGE = transfer._SMALL = 16
capture.LARGE = 20_000  # more than the state of the random generators
writer.has_free_core = lambda _: True
writer._BUFFERS_WAIT_S = 60
awaited, complete = threading.Event(), transfer._Part.complete


def precede(name, before):
    method = getattr(transfer.Transfer, name)
    setattr(transfer.Transfer, name, lambda *args, **kwargs: before() or method(*args, **kwargs))


def late(part, paced):
    awaited.wait()
    if part.copies:
        print("copied beside the training", flush=True)
    return complete(part, paced)


precede("start", awaited.clear)
for waits in ("wait", "wait_for_sources", "is_done"):
    precede(waits, awaited.set)
transfer._Part.complete = late
if __name__ == "__main__":
    runpy.run_path(sys.argv.pop(1), run_name="__main__")
