"""Reads a run and says what its report holds."""

from collections.abc import Mapping
from typing import Any

from contract.layout import RunDir
from supervisor.core.messages.legacy import chinese, failures_of
from supervisor.core.model.goodput import lost_time
from supervisor.core.model.status import status
from supervisor.report.curves import read_curves
from supervisor.report.facts import facts
from supervisor.view.load import Reading, read
from supervisor.view.summary import reason_of

_REASONS = frozenset({"reason", "failure", "end_reason"})


def report_facts(run: RunDir, now: float, monotonic: float, language: str = "en") -> dict[str, Any]:
    """The facts of the report, the reasons in this language. Files only: Slurm is not asked.

    Raises:
        OSError: a file of the run cannot be read.
        ConfigError: run.toml cannot be read.
    """
    reading = read(run, now, monotonic, slurm=None)
    found = facts(
        status(reading.history, reading.observation, reading.verdict, now),
        reading.history,
        reading.config,
        reading.events,
        lost_time(reading.history, reading.observation, now),
        read_curves(run),
        now,
    )
    if language != "zh":
        return found
    failures = {**failures_of(reading.history), **_present(reading)}
    told: dict[str, Any] = _in_chinese(found, failures)
    return told


def _present(reading: Reading) -> dict[str, str]:
    """What the look itself says, which stands in no journal yet."""
    said = reason_of(reading.history, reading.observation, reading.verdict, "zh")
    return {reading.verdict.reason: said}


def _in_chinese(value: Any, failures: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [_in_chinese(item, failures) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        key: chinese(item, failures)
        if key in _REASONS and isinstance(item, str)
        else _in_chinese(item, failures)
        for key, item in value.items()
    }
