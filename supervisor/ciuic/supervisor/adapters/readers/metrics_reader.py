"""Reads a run's metrics incrementally, starting near the end of a long history."""

from collections.abc import Iterable

from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.metrics import RowReader, Writer, metrics_files
from ciuic.formats.protocol.speed import Details
from ciuic.states import Source
from ciuic.supervisor.core.model.metrics_window import Curve, MetricsSeen, Row, row_from

_TAIL = 256 << 10  # bytes of one file, some 1,000 steps; what lies before them is not usual any more
_FILES = 8


class CurveReader:
    """Reads one run's new metric rows into a `Curve`, oldest generation first."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._curve = Curve()
        self._at = (0, 0)
        self._reader: RowReader | None = None
        self._seen: MetricsSeen | None = None
        self._first = True
        self._has_rows, self._timed = False, Details()

    def poll(
        self, at: tuple[int, int], config: RunConfig, workers: Iterable[WorkerHeartbeat] = ()
    ) -> MetricsSeen | None:
        """What the metrics say when (attempt, generation) is the newest. Generations before it write no more.

        The first call also reads the newest files that earlier generations left.
        """
        writers = [writer for writer, _ in metrics_files(self._run)[-_FILES:]] if self._first else []
        writers = writers or [self._at]
        if at > writers[-1]:
            writers.append(at)
        grown = sum(self._read(writer) for writer in writers if writer != (0, 0))
        self._first = False
        self._has_rows |= grown > 0
        if grown or (not self._has_rows and self._add_timed(at, workers)):
            self._seen = self._curve.poll(
                slow_s=config.monitor.slow_s,
                sigma=config.monitor.spike_sigma,
                least_scale=least_scale(config),
            )
        return self._seen

    def _add_timed(self, at: tuple[int, int], workers: Iterable[WorkerHeartbeat]) -> bool:
        """A loop that shows no step has no metrics. Its pace comes from its first rank's heartbeat."""
        first = next(iter(workers), None)
        if first is None or first.source is not Source.ACTIVITY or first.step:
            return False
        before, self._timed = self._timed, Details.of(first.details)
        if not before.steps or (steps := int(self._timed.steps - before.steps)) <= 0:
            return False
        seconds = (self._timed.total_s - before.total_s) / steps
        self._curve.add(Row(attempt=at[0], generation=at[1], step=-1, seconds=seconds, steps=steps))
        return True

    def _read(self, writer: Writer) -> int:
        """Add this generation's new rows, and count them."""
        if self._reader is None or writer != self._at:
            self._at, self._reader = writer, RowReader(self._run.metrics_of(*writer))
        try:
            rows = [row for block in self._reader.blocks(tail=_TAIL) for row in block]
        except FileNotFoundError:
            return 0
        for row in rows:
            self._curve.add(row_from(row, writer))
        return len(rows)


def least_scale(config: RunConfig) -> float:
    """The loss scale below which DeepSpeed does not go; 0 where it is fixed."""
    fp16 = config.deepspeed.inline.get("fp16", {})
    if not isinstance(fp16, dict) or fp16.get("loss_scale", 0):
        return 0.0
    return float(fp16.get("min_loss_scale", 1.0))
