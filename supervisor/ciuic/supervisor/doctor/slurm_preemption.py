"""Whether a preempted job gets the time and the signal to save. Pure."""

import re

from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.slurm.limits.site import Site
from ciuic.supervisor.doctor.finding import Finding, State, ok

_ID = "slurm.preemption"


def judge_preemption(site: Site, config: RunConfig | None) -> list[Finding]:
    """Nothing where no job is preempted."""
    values = site.config
    kind = values.get("PreemptType", "")
    graces = _grace_times(site, config)
    by_qos = kind.endswith("/qos")  # then the QOS has the grace time
    if not by_qos and not (kind.endswith("/partition_prio") and graces):
        return []
    user_signal = "send_user_signal" in values.get("PreemptParameters", "") + values.get(
        "SlurmctldParameters", ""
    )
    settings = [f"PreemptType={kind}", *["send_user_signal"] * user_signal]
    settings += [] if by_qos else [f"{name} GraceTime={seconds}" for name, seconds in graces.items()][:4]
    what = Message("interruptions.doctor_preemption", settings=", ".join(settings))
    without = [] if by_qos else [name for name, seconds in graces.items() if not seconds]
    if without and config is not None:
        why = Message("interruptions.doctor_no_grace_why", partitions=", ".join(without))
        fix = Message("interruptions.doctor_no_grace_fix")
    elif config is not None and config.job.command and not user_signal:
        setting = "PreemptParameters=" if "PreemptParameters" in values else "SlurmctldParameters=preempt_"
        why = Message("interruptions.doctor_sigterm_why")
        fix = Message("interruptions.doctor_sigterm_fix", setting=f"{setting}send_user_signal")
    else:
        return [ok(_ID, what)]
    return [Finding(id=_ID, state=State.WARN, what=what, why=why, fix=fix)]


def _grace_times(site: Site, config: RunConfig | None) -> dict[str, int]:
    """Of the partitions whose jobs are ended by a preemption: the recipe's, or all without one."""
    rows = site.partitions if config is None else site.partitions_named(config.job.partition)
    return {
        row["PartitionName"]: int(row["GraceTime"])
        for row in rows
        if row.get("GraceTime", "").isdecimal() and re.search("CANCEL|REQUEUE", row.get("PreemptMode", ""))
    }
