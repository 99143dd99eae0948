"""Runs of a small launcher and its ranks under a real agent."""

import sys
from pathlib import Path

from ciuic.formats.protocol.exits import read_exits
from tests.trials import config_of
from tests.waiting import wait_for

PROGRAMS = Path(__file__).parents[1] / "programs"


def rank_command(folder, *options):
    return [sys.executable, str(PROGRAMS / "small_rank.py"), str(folder), *options]


def launcher_command(folder, *options, restarts=0):
    return [
        sys.executable,
        str(PROGRAMS / "small_launcher.py"),
        "2",
        str(restarts),
        *rank_command(folder, *options),
    ]


def in_script(command, rest="echo done"):
    return ["bash", "-c", f'"$@"; {rest}', "bash", *command]


def running(start, folder, command, *, ranks=2, hook=True, seconds=60, **job):
    """The trial and the pids of its ranks, once all are in the heartbeat."""
    trial = start(config_of(command=command, job={"launch": "node", **job}, monitor={"hook": hook}))
    pids = []
    for rank in range(ranks):
        path = folder / f"up-{rank}"
        pids.append(int(wait_for(lambda path=path: path.exists() and path.read_text(), seconds, trial.log)))
        wait_for(lambda rank=rank: (one := trial.worker(rank)) and one.pid == pids[rank], what=trial.log)
    return trial, pids


def exits_of(trial, count=1):
    """The first generation's exit records, once there are so many."""
    return wait_for(
        lambda: found if len(found := read_exits(trial.run, 1, 1)) >= count else None, what=trial.log
    )
