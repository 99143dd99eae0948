"""The helper processes that an agent runs beside the workers."""

import os

from ciuic.agent.diagnostics.collector_client import EvidenceCollector, Place
from ciuic.agent.diagnostics.gpu_monitor_client import GpuMonitor
from ciuic.agent.identity import Identity
from ciuic.agent.runtime.reporting import NodeReporter
from ciuic.agent.snapshots.service import SnapshotService, settings_of
from ciuic.agent.startup.preflight import Preflight
from ciuic.agent.startup.staging import Staging
from ciuic.agent.workers.environment import base_environment
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.gpu_recovery import GPUS
from ciuic.messages import Message


class NodeServices:
    """Runs data staging, the snapshot server, health checks, the metrics exporter and the evidence collector.

    `environment` is what all workers of the node start with; it points them to the staged data and the server.
    """

    def __init__(
        self, run: RunDir, attempt: int, config: RunConfig, me: Identity, reporter: NodeReporter
    ) -> None:
        place, job, notify = run.attempt(attempt), config.job, reporter.notify
        self._reporter = reporter
        self._staging = Staging(run, config, {**os.environ, **job.environment_on(os.environ)}, notify)
        self.snapshots = SnapshotService(
            settings_of(run, attempt, config, me), reporter.heartbeat, notify, reporter.mask
        )
        base = base_environment(os.environ, config, me.index, local=me.local, stage=self._staging.stage)
        self.environment = environment = base | self.snapshots.variables
        self.preflight = Preflight(place.path, config, me, environment, notify)
        gpus = job.gpus_per_node > 0
        # Local "nodes" are agents on one machine: each takes a port of its own.
        port = config.node.metrics_port and config.node.metrics_port + (me.index if me.local else 0)
        self.gpus = GpuMonitor(
            environment["CUDA_VISIBLE_DEVICES"] if gpus else "",
            notify,
            pending_remap_fails=config.node.preflight and not (me.local or me.joined),
            exporter=(run.path, attempt, me.node, config.node.metrics_address, port) if port or gpus else (),
        )
        self.evidence = EvidenceCollector(
            Place(attempt=place, number=attempt, node=me.node, gpus=gpus, environment=environment)
        )
        self._report_unset_variables(config)

    def _report_unset_variables(self, config: RunConfig) -> None:
        notify = self._reporter.notify
        if unset := [name for name in config.job.export if name not in self.environment]:
            notify(Message("agent.export_unset", names=", ".join(unset)))
        if unset := config.job.undefined_on(self.environment):
            notify(Message("agent.variable_unset", names=", ".join(unset)))

    @property
    def checks_complete(self) -> bool:
        return self.preflight.over and not self.gpus.checking

    def advance(self, now: float) -> None:
        """Start the helpers that are due, and collect their results."""
        self.preflight.poll(now)
        self._staging.poll(now)

    def publish(self, now: float) -> None:
        heartbeat = self._reporter.heartbeat
        if self.preflight.health:
            heartbeat.health("preflight", self.preflight.health)
        if self._staging.health:
            heartbeat.health("stage", self._staging.health)
        if self.gpus.health:
            heartbeat.health(GPUS, self.gpus.health)
        heartbeat.gpu_faults(self.gpus.faults(now))

    def close(self) -> None:
        for service in (self._staging, self.snapshots, self.preflight, self.gpus):
            service.end()
