"""The choice of a resume point as a program for forked ranks, with their reads counted and disturbed."""

import os
from pathlib import Path

from ciuic.config import read_resolved
from ciuic_progress import page_from_environment
from tests.waiting import wait_for


def choose(worker, ranks, *, gated: int = -1, unreadable: str = "", by: int = -1) -> dict:
    """The chosen checkpoint or the refusal, and the bytes that this rank read of files named *.pt.

    Rank `gated` makes its n-th read only once the file `allow-n` or `allow-all` exists, and the file `rounds-R` grows
    with each agreement of rank R. Rank `by` cannot open files whose path contains `unreadable`.
    """
    from ciuic.trainer.checkpointing.resume import agree_on_resume
    from ciuic.trainer.runtime import shared_reads
    from ciuic.trainer.runtime.errors import RefusedError

    run, reads, plain_open, sums = worker.run.path, [], Path.open, ranks.sums

    def counting_open(path, mode="r", *args, **kwargs):
        if worker.rank == by and unreadable in str(path):
            raise OSError(5, os.strerror(5))
        file = plain_open(path, mode, *args, **kwargs)
        if mode == "rb" and path.suffix == ".pt":
            plain_read = file.read

            def read(size):
                if worker.rank == gated:
                    wait_for(lambda: (run / f"allow-{len(reads)}").exists() or (run / "allow-all").exists())
                reads.append(len(data := plain_read(size)))
                return data

            file.read = read
        return file

    def counting_sums(*numbers):
        with plain_open(run / f"rounds-{worker.rank}", "a") as file:
            file.write(".")
        return sums(*numbers)

    Path.open, ranks.sums, shared_reads._ROUND_S = counting_open, counting_sums, 0.02
    try:
        chosen = agree_on_resume(read_resolved(worker.run.config), worker, ranks, page_from_environment())[1]
    except RefusedError as error:
        return {"chosen": str(error), "bytes": sum(reads)}
    finally:
        Path.open = plain_open
    return {"chosen": chosen.checkpoint, "bytes": sum(reads)}
