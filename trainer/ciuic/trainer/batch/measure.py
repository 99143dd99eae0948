"""Device utilization, memory use and time per sample on one rank."""

import logging
import threading
import time
from typing import Any

import requests
import torch

from ciuic.config.sections.batch import Batch
from ciuic.trainer.batch.controller import Figures
from ciuic_hook.shared.proc import read_sizes
from ciuic_hook.shared.progress import ProgressRecord

log = logging.getLogger(__name__)

_QUERY_S = 5.0
_STALE_S = 60.0  # Prometheus hands out samples for five minutes after the exporter has gone


class Gauge:
    """A place that utilisation and memory come from. Reading it never blocks. This base measures nothing."""

    def read(self, *, worked_s: float, seconds: float) -> Figures:  # noqa: ARG002 - for the subclasses
        """(busy, memory) of the step that took `seconds`, of which this rank computed `worked_s`."""
        return Figures()


def gauge_of(wanted: Batch, page: ProgressRecord, device: torch.device, *, leads: bool) -> Gauge:
    """The gauge that [batch] source names. Of a Prometheus server only the leader asks, for all."""
    match wanted.source:
        case "nvml":
            return Nvml(page)
        case "prometheus":
            return Prometheus(wanted) if leads else Gauge()
        case "phases":
            return Phases(device)


class Phases(Gauge):
    """The step's own times, and the memory of the device or, on CPU, of the machine."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def read(self, *, worked_s: float, seconds: float) -> Figures:
        """Busy is the share of the step in forward and backward passes."""
        return Figures(busy=min(1.0, worked_s / seconds), memory=self._memory())

    def _memory(self) -> float | None:
        if self._device.type != "cuda":
            return _host_memory()
        peak = torch.cuda.max_memory_reserved(self._device)
        torch.cuda.reset_peak_memory_stats(self._device)
        return float(peak / torch.cuda.get_device_properties(self._device).total_memory)


def _host_memory() -> float | None:
    """Share of the machine's memory that is in use; None where the kernel does not say."""
    sizes = read_sizes()
    return 1 - sizes["MemAvailable"] / sizes["MemTotal"] if "MemAvailable" in sizes else None


class Nvml(Gauge):
    """Reads the GPU metrics that the node agent writes into the progress record, each sample only once."""

    def __init__(self, page: ProgressRecord) -> None:
        self._page = page
        self._last = -1

    def read(self, *, worked_s: float, seconds: float) -> Figures:  # noqa: ARG002 - the protocol
        """The newest figures, each only once: one poll of the driver is one measurement."""
        found = self._page.device()
        number = found.get("sample", -1)
        if number == self._last:
            return Figures()
        self._last = number
        return Figures(busy=found.get("utilization"), memory=found.get("memory"))


class Prometheus(Gauge):
    """Queries mean utilisation and highest memory over all series, in a thread every 5 s. A sample is read once."""

    def __init__(self, wanted: Batch) -> None:
        self._url = wanted.prometheus_url.rstrip("/") + "/api/v1/query"
        self._queries = (wanted.prometheus_utilization, wanted.prometheus_memory)
        self._newest: Figures = Figures()
        self._seen_at = 0.0
        self._told = ""
        threading.Thread(target=self._ask_on, name="prometheus", daemon=True).start()

    def read(self, *, worked_s: float, seconds: float) -> Figures:  # noqa: ARG002 - the protocol
        """Each sample of the server once; nothing while there is no new one."""
        found, self._newest = self._newest, Figures()
        return found

    def _ask_on(self) -> None:
        while True:
            try:
                self._ask()
                self._told = ""
            except (requests.RequestException, ValueError, KeyError, TypeError) as error:
                if not self._told:
                    log.warning(
                        "batch: %s does not answer as Prometheus: %s; nothing is changed", self._url, error
                    )
                self._told = "said"
            time.sleep(_QUERY_S)

    def _ask(self) -> None:
        busy, memory = (self._series(query) for query in self._queries)
        at = max((when for when, _ in busy), default=0.0)
        if at <= self._seen_at or time.time() - at > _STALE_S:
            return
        self._seen_at = at
        self._newest = Figures(
            busy=sum(value for _, value in busy) / len(busy),
            memory=max((value for _, value in memory), default=None),
        )

    def _series(self, query: str) -> list[tuple[float, float]]:
        """(time of the sample, value) of each series. `timestamp()` asks when it was scraped, not when we asked."""
        values = self._instant(query)
        times = self._instant(f"timestamp({query})")
        return [(times.get(key, 0.0), value) for key, value in values.items()]

    def _instant(self, query: str) -> dict[str, float]:
        answer = requests.get(self._url, params={"query": query}, timeout=_QUERY_S)
        answer.raise_for_status()
        result: list[dict[str, Any]] = answer.json()["data"]["result"]
        return {_labels(series["metric"]): float(series["value"][1]) for series in result}


def _labels(metric: dict[str, str]) -> str:
    """Which series it is, without the name: `timestamp()` drops it."""
    return str(sorted(item for item in metric.items() if item[0] != "__name__"))
