"""`python -P -m ciuic.agent RUN_DIR ATTEMPT`: the one process per node that the executor starts."""

import contextlib
import ctypes
import os
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from ciuic.agent.command.sbatch.allocation import in_allocation
from ciuic.agent.identity import Identity, identify
from ciuic.agent.loop import Agent
from ciuic.config import ConfigError, RunConfig, read_resolved
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Claim, claim_attempt
from ciuic.node.settings import raise_limits
from ciuic.slurm import search_paths
from ciuic.slurm.scheduler.platform import IDENTITY, exit_marker
from ciuic.slurm.submission.environment import undo_locale_coercion
from ciuic.states import ExitCode
from ciuic.system import nfs
from ciuic.system.files import FileLock

_PR_SET_CHILD_SUBREAPER = 36
_LOCK_PATIENCE_S = 5.0  # whoever asks whether the lock is held, holds it for a moment


def main(arguments: Sequence[str]) -> int:
    """Claim the attempt, or refuse without a trace; then work."""
    try:
        run, attempt = RunDir(path=Path(arguments[0])), int(arguments[1])
        me = identify()
        config = read_resolved(run.config)
        if me.joined:  # it has its node's own environment
            del os.environ[IDENTITY]
            undo_locale_coercion()
            config = config.model_copy(update={"job": config.job.model_copy(update={"command": me.command})})
        else:
            search_paths.restore(run, config.job)
    except (IndexError, ValueError, KeyError, ConfigError) as error:
        sys.stderr.write(f"ciuic.agent: {type(error).__name__}: {error}\n")
        return ExitCode.CONFIG
    mine = Claim(job_id=me.job_id, restart=me.restart)
    holder = claim_attempt(run, attempt, mine)
    if holder != mine:
        sys.stderr.write(
            f"attempt {attempt} of {run.run_id} belongs to job {holder.job_id}, restart {holder.restart}\n"
        )
        return ExitCode.REFUSED
    lock = FileLock(run.attempt(attempt).alive_of(me.node))
    if not _live(lock, me):
        sys.stderr.write(f"another agent of node {me.node} is alive in attempt {attempt} of {run.run_id}\n")
        return ExitCode.REFUSED
    with in_allocation(run, attempt, config, me) as allocated:
        code = _work(run, attempt, allocated, me)
    if me.joined:
        with contextlib.suppress(OSError):  # then its silence tells
            nfs.touch(exit_marker(run.attempt(attempt), me.node))
    return code


def _work(run: RunDir, attempt: int, config: RunConfig, me: Identity) -> int:
    # What dead workers leave behind becomes our child, so that it can be seen and reaped.
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    raise_limits()
    agent = Agent(run, attempt, config, me)
    try:
        return agent.work()
    except Exception:  # the process edge: whatever it was, it must stand in the log that people read
        agent.last_words(traceback.format_exc())
        raise


def _live(lock: FileLock, me: Identity) -> bool:
    """Take the lock that is our sign of life."""
    nfs.make_directory(lock.path.parent)
    deadline = time.monotonic() + _LOCK_PATIENCE_S
    while not lock.acquire(f"{me.host} {me.job_id}\n"):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
