"""A supervisor that lacks the variables with which an earlier one could send the run's alerts."""

import shlex

from ciuic.config import RunConfig
from ciuic.config.receivers import in_effect
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.supervisor.core.alerting.failures import run_arguments


def _lacking(history: History, config: RunConfig) -> list[str]:
    known = history.alert_variables
    receivers = in_effect(config.alerts.receivers, dict.fromkeys(known, "set"), "en")
    return [name for item in receivers if known.get(item.key_env) is False for name in item.secrets]


def lost_alerts(history: History, config: RunConfig) -> str:
    """Empty if no receiver is lost."""
    names = _lacking(history, config)
    return Message("notify.lost_receivers", names=", ".join(names)) if names else ""


def refusal(history: History, config: RunConfig) -> str:
    """Why the run is not resumed, and both ways to go on. Empty if it had no receiver, or still has one."""
    if any(history.alert_variables.values()) or not (names := _lacking(history, config)):
        return ""
    off = sorted({f"--set=alerts.{item.service}=[]" for item in config.alerts.receivers})
    without = f"ciuic resume {run_arguments(history, config)} {shlex.join(off)}"
    return Message("notify.choose", names=", ".join(names), without=without)
