"""The agent's two outputs: the node's log and its heartbeat."""

import contextlib
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from ciuic.agent.containment import contained, or_withheld, report_failures
from ciuic.agent.heartbeat import Report, Reporter, first_beat
from ciuic.agent.identity import Identity
from ciuic.agent.runtime.memory import MemoryTrend
from ciuic.agent.workers.output import NodeLog
from ciuic.agent.workers.spool import Spool
from ciuic.config import RunConfig
from ciuic.formats import spool
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.runaway_output import RUNAWAY_OUTPUT
from ciuic.messages.compose import edited
from ciuic.system.masking import masker
from ciuic.system.nfs import is_nfs4


def _open_log(run: RunDir, path: Path, config: RunConfig, me: Identity) -> NodeLog:
    """The streams come first: a follower that finds the log must find them too."""
    job, limit, stream = config.job, config.monitor.log_mb_per_hour, spool.stream_of(path)
    wanted = spool.requested(run) if job.command else spool.Redirection.NONE
    if wanted is not spool.Redirection.NONE:
        with contextlib.suppress(OSError):  # a full disk, which takes no log either
            stderr = NodeLog(spool.errors(stream), limit) if wanted is spool.Redirection.SEPARATE else None
            several = {"rank": job.world_size, "node": job.nodes}.get(job.launch_mode, 1) > 1
            follower = spool.follower_lock(run, me.index if me.joined else None)
            return NodeLog(path, limit, Spool(stream, follower, shared=not me.local, several=several), stderr)
    return NodeLog(path, limit)


class NodeReporter:
    """Writes the log and the heartbeat, with secrets masked. Log lines are labelled with `generation`."""

    def __init__(self, run: RunDir, attempt: int, config: RunConfig, me: Identity) -> None:
        self._run, place = run, run.attempt(attempt)
        self.generation = 1
        self.node_log = _open_log(run, place.log(me.node), config, me)
        environment = {**os.environ, **config.job.environment_on(os.environ)}
        self.mask = self.node_log.mask = or_withheld(masker(environment, config.job.export))
        beat = first_beat(me.node, attempt, 1, me.host)
        if not me.local and config.job.launch_mode != "once":
            beat = replace(beat, task=me.index)
        self.heartbeat = Reporter(path=place.beat(me.node), period_s=config.monitor.beat_s, beat=beat)
        self._memory = MemoryTrend(config, self.heartbeat, time.monotonic())

    @contained("the heartbeat's thread")
    def start(self) -> None:
        """On NFS 4, keep the heartbeat going while the loop is blocked."""
        if is_nfs4(str(self._run.path)):
            repeat = self.heartbeat.repeat_while_blocked
            threading.Thread(target=repeat, name="heartbeat", daemon=True).start()

    def log(self, text: str) -> None:
        self.node_log.add(self.generation, None, text)

    def notify(self, text: str) -> None:
        """Log the text, and pass it to the supervisor in the heartbeat."""
        self.log(text)
        self.heartbeat.note(edited(text, self.mask))

    def publish(self) -> None:
        """Add contained errors and a log that grows too fast to the next heartbeat."""
        report_failures(self.notify)
        if self.node_log.limit.exceeded:
            facts = {"omitted_bytes": self.node_log.limit.omitted, "files": self.node_log.own_files}
            self.heartbeat.health(RUNAWAY_OUTPUT, facts)

    def write_heartbeat(self, report: Report, usual: Mapping[str, float], now: float) -> None:
        workers = tuple(
            replace(item, save_error=self.mask(item.save_error)) if item.save_error else item
            for item in report.workers
        )
        self._memory.observe(report, self.heartbeat.beat.generation, now)
        self.heartbeat.write(replace(report, workers=workers), usual, now)
