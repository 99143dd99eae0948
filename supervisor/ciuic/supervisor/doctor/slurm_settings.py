"""Checks of the slurm.conf settings that affect failure detection and recovery. Pure."""

import re
from collections.abc import Iterator, Mapping

from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.supervisor.doctor.finding import Finding, State, checked, ok

_DEFAULT_QUEUE_S = 15.0
_DEFAULT_WARNING_S = 300


def judge_settings(values: Mapping[str, str], config: RunConfig | None) -> list[Finding]:
    """What `scontrol show config` says (by name), for this recipe. A setting that is not known is left out."""
    return [finding for finding in _findings(_Values(values), config) if finding.what]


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


def _findings(slurm: _Values, config: RunConfig | None) -> Iterator[Finding]:
    forced = "ForceRequeueOnFail" in slurm.text("PrologFlags")
    requeue = Message("doctor.requeue_ok", value=slurm.text("JobRequeue") or "?")
    requeue = Message("doctor.forced_requeue") if forced else requeue
    yield checked("slurm.requeue", requeue, "doctor.requeue", warn=forced)
    short = slurm.below("KillWait", 30)
    yield checked("slurm.kill-wait", slurm.said("KillWait"), "doctor.kill_wait", warn=short)
    yield _min_job_age(slurm, config)
    yield _slurmd_timeout(slurm)
    long = slurm.above("MessageTimeout", 60)
    yield checked("slurm.message-timeout", slurm.said("MessageTimeout"), "doctor.message_timeout", warn=long)
    warning_s = config.job.signal_before_limit_s if config else _DEFAULT_WARNING_S
    signal = Message("doctor.limit_signal", seconds=warning_s)
    yield checked("slurm.time-limit-signal", signal, "doctor.limit_signal", warn=warning_s < 120)
    if tracking := slurm.text("ProctrackType"):
        loose = not tracking.endswith("/cgroup")
        yield checked("slurm.proctrack", f"ProctrackType={tracking}", "doctor.proctrack", warn=loose)
    short = slurm.below("UnkillableStepTimeout", 60)
    yield checked("slurm.unkillable", slurm.said("UnkillableStepTimeout"), "doctor.unkillable", warn=short)
    accounting = slurm.accounting or Message("doctor.no_accounting")
    yield checked("slurm.accounting", accounting, "doctor.accounting", warn=not slurm.accounting)


def _slurmd_timeout(slurm: _Values) -> Finding:
    id_, what = "slurm.slurmd-timeout", slurm.said("SlurmdTimeout")
    if slurm.seconds("SlurmdTimeout") == 0:
        why = Message("doctor.slurmd_timeout_off_why")
    elif slurm.below("SlurmdTimeout", 60):
        why = Message("doctor.slurmd_timeout_short_why")
    elif slurm.above("SlurmdTimeout", 600):
        why = Message("doctor.slurmd_timeout_long_why")
    else:
        return ok(id_, what)
    return Finding(id=id_, state=State.WARN, what=what, why=why, fix=Message("doctor.slurmd_timeout_fix"))


def _min_job_age(slurm: _Values, config: RunConfig | None) -> Finding:
    queue_s = config.supervisor.queue_s if config else _DEFAULT_QUEUE_S
    least = max(60.0, 4 * queue_s)
    if slurm.seconds("MinJobAge") == 0 or not slurm.below("MinJobAge", least):
        return ok("slurm.min-job-age", slurm.said("MinJobAge"))
    return Finding(
        id="slurm.min-job-age",
        state=State.WARN,
        what=Message("doctor.job_age", setting=slurm.said("MinJobAge"), seconds=queue_s),
        why=Message("doctor.job_age_why" if slurm.accounting else "doctor.job_age_no_accounting_why"),
        fix=Message("doctor.job_age_fix", minimum=least),
    )
