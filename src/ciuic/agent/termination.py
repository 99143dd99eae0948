"""What this agent knows of Slurm's signals to the job.

Slurm sends SIGTERM to the steps when a preemption's grace time begins. The batch step gets it too only when the job
really ends, by a cancel or a limit, and then writes a file for the agents.
"""

import contextlib
import os
from collections.abc import Mapping

from ciuic.agent.identity import Identity
from ciuic.agent.wakeup import Wake
from ciuic.formats.layout import AttemptDir
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.slurm.sbatch.shell import ENDING
from ciuic.system import nfs
from ciuic_progress import SIGTERM_DELAY_VARIABLE

GRACE = (
    "grace-time"  # a file in the submission folder, written by the step that a job on one node has for this
)
_LIST_S = 0.25
_CANCEL_S = 1.0


class Termination:
    """The job's SIGTERM. `at`: when it became known here; `final`: no grace time follows. Neither is ever reset."""

    def __init__(self, place: AttemptDir, me: Identity) -> None:
        self.at: float | None = None
        self.final = False
        self.signal = ""  # for the heartbeat
        self._folder, self._me = place.submission, me
        self._has_grace = SIGTERM_DELAY_VARIABLE in os.environ
        self._listed_at = float("-inf")

    def poll(self, now: float, wake: Wake, peers: Mapping[str, Heartbeat]) -> None:
        if self._me.joined and now - self._listed_at >= _CANCEL_S:  # no signal reaches another machine
            self._listed_at = now
            with contextlib.suppress(OSError):
                wake.terminated |= nfs.exists(self._folder / ENDING)
        if self.at is None and (wake.terminated or (self._me.batch and self._steps_terminated(peers))):
            self.at = now
        self.signal = "TERM" if self.at is not None else "USR1" if wake.save and self._has_grace else ""
        if self.final or not wake.terminated:
            return
        self.final = self._me.local or self._me.joined or self._me.batch or wake.interrupted
        with contextlib.suppress(OSError):
            if self._me.batch:
                nfs.touch(self._folder / ENDING)
            elif not self.final and now - self._listed_at >= _LIST_S:
                self._listed_at = now
                self.final = nfs.exists(self._folder / ENDING)

    def _steps_terminated(self, peers: Mapping[str, Heartbeat]) -> bool:
        others = [beat.signal for node, beat in peers.items() if node != self._me.node]
        if others:
            return set(others) == {"TERM"}
        return self._has_grace and os.access(self._folder / GRACE, os.F_OK)
