"""Exports node metrics to Prometheus and to the workers' progress records, in threads of the GPU monitor's process.

A call of the driver that hangs holds up the thread that made it and nobody else: training and the health checks go on,
the time of the last sample, which is exported, stands still, and a note says so.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pynvml
from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ciuic.agent.child import report
from ciuic.agent.diagnostics import devices
from ciuic.agent.workers.progress_records import pages_of
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.node.gpu_health import visible
from ciuic_progress import ProgressRecord

_PERIOD_S = 1.0
_SILENT_S = 10.0  # a call takes milliseconds; of a driver that is being reset, some seconds
_AGAIN_S = 60.0  # after a port that was taken
_MIB = 1 << 20
# (metric, help, figure of the device, factor to the base unit)
_GPU = (
    (
        "ciuic_gpu_utilization_ratio",
        "Share of the last second in which the GPU worked.",
        "busy_percent",
        0.01,
    ),
    ("ciuic_gpu_memory_used_bytes", "GPU memory in use.", "memory_used_mib", _MIB),
    ("ciuic_gpu_memory_total_bytes", "GPU memory in all.", "memory_total_mib", _MIB),
    ("ciuic_gpu_temperature_celsius", "Temperature of the GPU.", "celsius", 1),
    (
        "ciuic_gpu_ecc_uncorrected_errors",
        "Uncorrected memory errors since the driver started.",
        "ecc_uncorrected",
        1,
    ),
)


@dataclass
class Samples:
    """The newest sample of the devices; `number` counts the samples, `at` is its time since the epoch (0: none yet).

    `asked_at`: when the sample that is under way began, by the monotonic clock; None while none is.
    """

    number: int = 0
    at: float = 0.0
    asked_at: float | None = None
    devices: list[dict[str, Any]] = field(default_factory=list)


class NodeCollector(Collector):
    """What a scrape gets: the last sample and the current progress records. Labels: node, and gpu or local_rank."""

    def __init__(self, samples: Samples, run: RunDir, attempt: int, node: str) -> None:
        self._samples, self._run, self._attempt, self._node = samples, run, attempt, node

    def collect(self) -> Iterable[Metric]:
        """Everything, with at most 64 GPUs and 32 workers."""
        yield from self._gpus()
        yield from self._workers()

    def _gpus(self) -> Iterable[Metric]:
        at = GaugeMetricFamily(
            "ciuic_gpu_last_sample_timestamp_seconds", "When the driver last answered.", labels=["node"]
        )
        at.add_metric([self._node], self._samples.at)
        yield at
        for name, text, figure, factor in _GPU:
            family = GaugeMetricFamily(name, text, labels=["node", "gpu"])
            for device in self._samples.devices:
                if figure in device:
                    family.add_metric([self._node, str(device["index"])], device[figure] * factor)
            yield family

    def _workers(self) -> Iterable[Metric]:
        labels = ["node", "local_rank"]
        step = GaugeMetricFamily("ciuic_worker_step", "Finished optimizer steps.", labels=labels)
        tokens = GaugeMetricFamily("ciuic_worker_tokens", "Tokens consumed by the run.", labels=labels)
        marks = CounterMetricFamily(
            "ciuic_worker_progress", "Signs of progress of the worker.", labels=labels
        )
        for local_rank, page in _pages(self._run, self._attempt, self._node):
            key, reading = [self._node, str(local_rank)], page.read()
            step.add_metric(key, reading.step)
            tokens.add_metric(key, reading.tokens)
            marks.add_metric(key, reading.counter)
        yield from (step, tokens, marks)


def _pages(run: RunDir, attempt: int, node: str) -> Iterable[tuple[int, ProgressRecord]]:
    """(local rank, progress record) of the current workers. Each record is open until the next."""
    for local_rank, path in pages_of(run, attempt, node):
        try:
            page = ProgressRecord(path)
        except (OSError, ValueError):  # going or coming
            continue
        yield local_rank, page
        page.close()


def sample_on(samples: Samples, run: RunDir, attempt: int, node: str, say: Callable[[str], None]) -> None:
    """Look at the devices every second, for ever. A problem is said once."""
    problem = ""
    while True:
        started = samples.asked_at = time.monotonic()
        try:
            samples.devices = devices.figures(pynvml)
        except pynvml.NVMLError as error:
            samples.devices = []
            if str(error) != problem:
                problem = str(error)
                say(f"no GPU metrics: {error}")
        else:
            problem = ""
            samples.number, samples.at = samples.number + 1, time.time()
            hand_out(samples, run, attempt, node)
        samples.asked_at = None
        time.sleep(max(0.0, _PERIOD_S - (time.monotonic() - started)))


def watch(samples: Samples, sampling: threading.Thread, say: Callable[[str], None]) -> None:
    """Say when the driver does not answer, and when it does again. Returns when nobody asks it any more."""
    silent = False
    while sampling.is_alive():
        asked_at = samples.asked_at
        late = asked_at is not None and time.monotonic() - asked_at > _SILENT_S
        if late and not silent:
            say(
                f"the GPU driver has not answered for {_SILENT_S:.0f} s: its metrics are stale, training is not affected"
            )
        elif silent and not late:
            say("the GPU driver answers again")
        silent = late
        sampling.join(_PERIOD_S)


def hand_out(samples: Samples, run: RunDir, attempt: int, node: str) -> None:
    """Each worker finds its own device's utilisation and share of memory in its progress record."""
    names = os.environ.get("CUDA_VISIBLE_DEVICES")
    ours = visible(samples.devices, names) if names else samples.devices
    for local_rank, page in _pages(run, attempt, node):
        if local_rank >= len(ours):
            continue
        device = ours[local_rank]
        figures = {"sample": samples.number}
        if "busy_percent" in device:
            figures["utilization"] = device["busy_percent"] / 100
        if device.get("memory_total_mib"):
            figures["memory"] = device.get("memory_used_mib", 0) / device["memory_total_mib"]
        page.give_device(figures)


def _serve(collector: NodeCollector, address: str, port: int) -> None:
    registry = CollectorRegistry()
    registry.register(collector)
    while True:
        try:
            start_http_server(port, addr=address, registry=registry)
        except OSError as error:
            report(note=Message("agent.exporter_exited", reason=f"{type(error).__name__}: {error}"))
            time.sleep(_AGAIN_S)
        else:
            return


def export(arguments: Sequence[str], *, gpus: bool) -> None:
    """`arguments`: RUN_DIR ATTEMPT NODE ADDRESS PORT; port 0 serves nothing. `gpus`: the job has some."""

    def say(text: str) -> None:
        if gpus:  # without, nobody misses their figures
            report(note=f"metrics: {text}")

    directory, attempt, node, address, port = arguments
    source = (Samples(), RunDir(path=Path(directory)), int(attempt), node)
    if int(port):
        threading.Thread(
            target=_serve, args=(NodeCollector(*source), address, int(port)), daemon=True
        ).start()
    sampling = threading.Thread(target=sample_on, args=(*source, say), daemon=True)
    sampling.start()
    watch(source[0], sampling, say)
