"""The supervisor's own /metrics for Prometheus, on this host only. Rules for alerts: supervisor/prometheus/.

Series per run are bounded: no job, step, rank or message is a label, and of finished runs only the newest are exported.
An unknown value has no series.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from prometheus_client import CollectorRegistry, Histogram, start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from ciuic.formats.layout import Root
from ciuic.states import RunState
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.run_view import RunView, build_view, undisplayable
from ciuic.supervisor.view.unmanaged import Refresher

HOST = "127.0.0.1"
_MOST_FINISHED, _MOST_RUNS = 20, 500
_TICK_S = (0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 15, 60)
_DETECTION_S = (0.5, 1, 2.5, 5, 10, 15, 30, 60, 300, 1800)
_RECOVERY_S = (1, 2.5, 5, 10, 30, 60, 120, 300, 900, 3600, 14_400)


class Exporter:
    """Serves /metrics. The daemon reports the duration of each pass; run states are read at each scrape."""

    def __init__(self, runs: Callable[[], Sequence[RunSeen]], version: str, root: Root | None = None) -> None:
        self._registry = CollectorRegistry()
        self._ticks = Histogram(
            "ciuic_supervisor_tick_duration_seconds",
            "Duration of one reconcile iteration over all due runs.",
            buckets=_TICK_S,
            registry=self._registry,
        )
        self._collector = _Runs(runs, version, root)
        self._registry.register(self._collector)

    def serve(self, port: int) -> None:
        """From now on, in a thread of its own.

        Raises:
            OSError: the port is taken.
        """
        start_http_server(port, addr=HOST, registry=self._registry)

    def round(self, seconds: float) -> None:
        """A round has ended."""
        self._ticks.observe(seconds)
        self._collector.ticked_at = time.time()


class _Runs(Collector):
    def __init__(self, runs: Callable[[], Sequence[RunSeen]], version: str, root: Root | None = None) -> None:
        self._runs = runs
        self._version = version
        self._refresher = Refresher(root) if root else None
        self.ticked_at: float | None = None

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterable[Metric]:
        runs = self._runs()
        shown = _shown(runs)
        states = {item.run: item.state for item in runs}
        families: dict[str, Metric] = {}
        for seen in self._refresher.refreshed(shown) if self._refresher else shown:
            states[seen.run], metrics = _isolated(seen)
            for metric in metrics:
                if families.setdefault(metric.name, metric) is not metric:
                    families[metric.name].samples += metric.samples
        counts = Counter(states.values())
        yield InfoMetricFamily("ciuic_build", "The supervisor's version.", value={"version": self._version})
        yield GaugeMetricFamily(
            "ciuic_supervisor_last_tick_timestamp_seconds", "End of the last iteration.", self.ticked_at
        )
        yield _by("ciuic_runs", "Runs by state.", "state", {state.value: counts[state] for state in RunState})
        yield _by(
            "ciuic_export_truncated", "1 if some are omitted.", "what", {"runs": len(shown) < len(runs)}
        )
        yield from _alerts(runs)
        yield from families.values()


def _shown(runs: Sequence[RunSeen]) -> list[RunSeen]:
    """All that are not over, and the newest of the others."""
    over = sorted(
        (item for item in runs if item.history.state.final), key=lambda item: -item.history.state_at
    )
    going = [item for item in runs if not item.history.state.final]
    return (going + over[:_MOST_FINISHED])[:_MOST_RUNS]


def _alerts(runs: Sequence[RunSeen]) -> Iterable[Metric]:
    waiting = [alert.queued_at for item in runs for alert in item.history.outbox.values()]
    sent = CounterMetricFamily("ciuic_alerts_sent", "Alerts delivered or given up.", labels=["result"])
    sent.add_metric(["delivered"], sum(item.history.alerts_sent for item in runs))
    sent.add_metric(["failed"], sum(item.history.alerts_failed for item in runs))
    yield sent
    yield GaugeMetricFamily("ciuic_alerts_pending", "Alerts in the outbox.", len(waiting))
    yield GaugeMetricFamily(
        "ciuic_alerts_oldest_pending_timestamp_seconds",
        "When the oldest pending alert was queued.",
        min(waiting, default=None),
    )


def _isolated(seen: RunSeen) -> tuple[RunState, list[Metric]]:
    """The state and the metrics of one run. A run that cannot be formatted is exported as unknown."""
    try:
        view = build_view(seen)
        return view.state, [*_status(view), *_faults(view), *_training(view)]
    except Exception as error:
        return RunState.UNKNOWN, list(_status(build_view(undisplayable(seen.run, error))))


def _status(view: RunView) -> Iterator[Metric]:
    states = {state.value: view.state is state for state in RunState}
    yield _labelled(view, GaugeMetricFamily, "state", "1 for the current state.", "state", states)
    conditions = GaugeMetricFamily(
        "ciuic_run_conditions", "Conditions that hold.", labels=["run", "kind", "severity"]
    )
    for labels, count in Counter((view.run, item.kind, item.severity) for item in view.conditions).items():
        conditions.add_metric(labels, count)
    yield conditions
    yield _value(view, "state_since_timestamp_seconds", "When the state or trouble began.", view.since)
    yield _value(view, "attempt", "Number of the latest attempt.", view.history.at[0] or None)
    yield _value(view, "target_step", "Step at which the run is complete.", view.target_step)
    yield _value(view, "checkpoint_last_valid_step", "Newest valid checkpoint on disk.", view.checkpoint_step)


def _faults(view: RunView) -> Iterator[Metric]:
    if view.failures is None:
        return
    failures, faults = (
        [item.failure for item in view.history.generations if item.failure],
        view.history.faults,
    )
    verdicts = Counter(item.verdict for item in failures)
    causes = Counter(item.cause for item in failures if (item.attempt, item.generation) < view.history.at)
    yield _labelled(view, CounterMetricFamily, "verdicts", "Failures by verdict.", "verdict", verdicts)
    yield _labelled(
        view, CounterMetricFamily, "restarts", "Restarts by the cause of the failure.", "cause", causes
    )
    redone = CounterMetricFamily("ciuic_run_steps_redone", "Steps repeated after faults.", labels=["run"])
    redone.add_metric([view.run], float(sum(fault.repeated_steps for fault in faults)))
    if view.reports_progress and all(fault.repeated_known for fault in faults):
        yield redone
    for name, description, values, limits in (
        ("detection", "From a fault to its verdict.", [fault.detect_s for fault in faults], _DETECTION_S),
        ("recovery", "From a verdict to the next step.", [fault.restart_s for fault in faults], _RECOVERY_S),
    ):
        family = HistogramMetricFamily(f"ciuic_run_{name}_seconds", description, labels=["run"])
        family.add_metric([view.run], *_histogram(values, limits))
        yield family


def _training(view: RunView) -> Iterator[Metric]:
    """Absent for a finished run, so that alert rules on these series stop firing."""
    if view.state.final:
        return
    curve, progress = view.observation.curve, view.progress_at
    pace, numbers = (curve.pace, curve.numbers) if curve else (None, None)
    loss, norm = (numbers.loss, numbers.norm) if numbers else (None, None)
    if curve and curve.sampled:
        norm = None
    phases = Counter(worker.phase.word for _, worker in view.observation.workers if not worker.stand_in)
    yield _labelled(view, GaugeMetricFamily, "ranks", "Ranks by phase.", "phase", phases)
    for name, description, value in (
        ("step", "Steps that every worker has completed.", view.step),
        ("last_progress_timestamp_seconds", "Of the worker idle longest.", progress[1] if progress else None),
        ("stalled", "1 while progress is overdue and there is no proof of a hang.", view.stall is not None),
        ("step_time_median_seconds", "Median step time.", pace.usual_s if pace else None),
        ("tokens_per_second", "Throughput of the latest steps.", view.tokens_per_s),
        ("loss", "Median loss of the latest steps.", loss),
        ("grad_norm", "Median gradient norm of the latest steps.", norm),
        ("effective_time_ratio", "Share of the elapsed time not lost to faults.", view.ettr),
    ):
        yield _value(view, name, description, value)


def _histogram(values: Sequence[float], limits: Sequence[float]) -> tuple[list[tuple[str, float]], float]:
    """Cumulative counts as (upper limit, count), and the sum."""
    buckets = [(f"{limit:g}", float(sum(value <= limit for value in values))) for limit in limits]
    return [*buckets, ("+Inf", float(len(values)))], sum(values)


def _value(view: RunView, name: str, description: str, value: float | None) -> Metric:
    family = GaugeMetricFamily(f"ciuic_run_{name}", description, labels=["run"])
    if value is not None:
        family.add_metric([view.run], float(value))
    return family


def _labelled(
    view: RunView,
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    description: str,
    label: str,
    values: Mapping[str, float],
) -> Metric:
    family = kind(f"ciuic_run_{name}", description, labels=["run", label])
    for key, value in values.items():
        family.add_metric([view.run, key.encode(errors="replace").decode()], float(value))
    return family


def _by(name: str, text: str, label: str, values: Mapping[str, float]) -> GaugeMetricFamily:
    family = GaugeMetricFamily(name, text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
