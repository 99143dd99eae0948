"""Checks of the slurm.conf settings that affect failure detection and recovery. Pure."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from contract.config import RunConfig
from contract.messages import Message
from supervisor.doctor.finding import Finding, State, ok

_DEFAULT_QUEUE_S = 15.0
_DEFAULT_WARNING_S = 300


@dataclass(frozen=True, kw_only=True)
class _Row:
    """`what` the setting is, "" when it is not known; `why` that hurts, "" when it does not; what to do then."""

    id: str
    what: str
    why: str
    fix: str


def judge_settings(values: Mapping[str, str], config: RunConfig | None) -> list[Finding]:
    """What `scontrol show config` says (by name), for this recipe."""
    return [
        Finding(id=row.id, state=State.WARN, what=row.what, why=row.why, fix=row.fix)
        if row.why
        else ok(row.id, row.what)
        for row in _rows(_Values(values), config)
        if row.what
    ]


class _Values:
    """The settings, as numbers and as words."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values

    def text(self, name: str) -> str:
        value = self._values.get(name, "")
        return "" if value == "(null)" else value

    def seconds(self, name: str) -> int | None:
        """The number in `30 sec`; None when it is not set or no number."""
        found = re.match(r"(\d+)", self.text(name))
        return int(found[1]) if found else None

    def said(self, name: str) -> str:
        """`KillWait=30 s`, "" when it is not set."""
        seconds = self.seconds(name)
        return "" if seconds is None else f"{name}={seconds} s"

    def below(self, name: str, least: float) -> bool:
        seconds = self.seconds(name)
        return seconds is not None and seconds < least

    def above(self, name: str, most: float) -> bool:
        seconds = self.seconds(name)
        return seconds is not None and seconds > most

    @property
    def accounting(self) -> str:
        """The plug-in, "" when there is none."""
        kind = self.text("AccountingStorageType")
        return "" if kind.endswith("/none") else kind


def _rows(slurm: _Values, config: RunConfig | None) -> Iterator[_Row]:
    forced = "ForceRequeueOnFail" in slurm.text("PrologFlags")
    yield _Row(
        id="slurm.requeue",
        what=Message("doctor.forced_requeue")
        if forced
        else Message("doctor.requeue_ok", value=slurm.text("JobRequeue") or "?"),
        why=Message("doctor.requeue_why") if forced else "",
        fix=Message("doctor.requeue_fix"),
    )
    yield _Row(
        id="slurm.kill-wait",
        what=slurm.said("KillWait"),
        why=Message("doctor.kill_wait_why") if slurm.below("KillWait", 30) else "",
        fix=Message("doctor.kill_wait_fix"),
    )
    yield _min_job_age(slurm, config)
    yield _Row(
        id="slurm.slurmd-timeout",
        what=slurm.said("SlurmdTimeout"),
        why=Message("doctor.slurmd_timeout_off_why")
        if slurm.seconds("SlurmdTimeout") == 0
        else Message("doctor.slurmd_timeout_short_why")
        if slurm.below("SlurmdTimeout", 60)
        else Message("doctor.slurmd_timeout_long_why")
        if slurm.above("SlurmdTimeout", 600)
        else "",
        fix=Message("doctor.slurmd_timeout_fix"),
    )
    yield _Row(
        id="slurm.message-timeout",
        what=slurm.said("MessageTimeout"),
        why=Message("doctor.message_timeout_why") if slurm.above("MessageTimeout", 60) else "",
        fix=Message("doctor.message_timeout_fix"),
    )
    warning_s = config.job.signal_before_limit_s if config else _DEFAULT_WARNING_S
    yield _Row(
        id="slurm.time-limit-signal",
        what=Message("doctor.limit_signal", seconds=warning_s),
        why=Message("doctor.limit_signal_why") if warning_s < 120 else "",
        fix=Message("doctor.limit_signal_fix"),
    )
    tracking = slurm.text("ProctrackType")
    yield _Row(
        id="slurm.proctrack",
        what=f"ProctrackType={tracking}" if tracking else "",
        why="" if tracking.endswith("/cgroup") else Message("doctor.proctrack_why"),
        fix=Message("doctor.proctrack_fix"),
    )
    yield _Row(
        id="slurm.unkillable",
        what=slurm.said("UnkillableStepTimeout"),
        why=Message("doctor.unkillable_why") if slurm.below("UnkillableStepTimeout", 60) else "",
        fix=Message("doctor.unkillable_fix"),
    )
    yield _Row(
        id="slurm.accounting",
        what=slurm.accounting or Message("doctor.no_accounting"),
        why="" if slurm.accounting else Message("doctor.accounting_why"),
        fix=Message("doctor.accounting_fix"),
    )


def _min_job_age(slurm: _Values, config: RunConfig | None) -> _Row:
    queue_s = config.supervisor.queue_s if config else _DEFAULT_QUEUE_S
    least = max(60.0, 4 * queue_s)
    soon = slurm.seconds("MinJobAge") != 0 and slurm.below("MinJobAge", least)
    said = slurm.said("MinJobAge")
    return _Row(
        id="slurm.min-job-age",
        what=Message("doctor.job_age", setting=said, seconds=queue_s) if soon else said,
        why=Message("doctor.job_age_why" if slurm.accounting else "doctor.job_age_no_accounting_why")
        if soon
        else "",
        fix=Message("doctor.job_age_fix", minimum=least),
    )
