"""One rank of a rendezvous: `rendezvous_rank.py TIMEOUT_S RESULT_FILE`."""

import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

from ciuic.trainer.runtime.rendezvous import meet
from ciuic.trainer.runtime.worker import worker_from_environment

if __name__ == "__main__":
    worker = worker_from_environment(os.environ)
    try:
        store = meet(worker, patience_s=float(sys.argv[1]), timeout=timedelta(seconds=20))
        store.add("done", 1)
        while worker.leads and store.add("done", 0) < worker.world_size:
            time.sleep(0.01)
        result = ["met", ""]
    except Exception as error:
        result = [type(error).__name__, str(error)]
    Path(sys.argv[2]).write_text(json.dumps(result))
