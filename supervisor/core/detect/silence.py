"""Warns of a custom script that gives no progress signal and has written nothing for long. It is never killed for that."""

from contract.config import RunConfig
from contract.journaling.history import History
from contract.messages import Message
from contract.states import Cause, VerdictKind
from supervisor.core.model._capabilities import Capability, can
from supervisor.core.model.context import Look, output_idle_s
from supervisor.core.model.observation import Observation
from supervisor.core.model.signals import has_signal
from supervisor.core.model.verdict import Verdict


def judge_quiet(look: Look) -> Verdict | None:
    """SILENT: neither output nor a checkpoint within `monitor.silence_s`."""
    observation, limit = look.observation, look.config.monitor.silence_s
    if can(look.observation, look.config, Capability.FULL_PROGRESS) or look.ending or not look.live_workers:
        return None
    quiet_s = _quiet_s(observation)
    if quiet_s is None:
        return None
    if look.history.newest_checkpoint is not None:
        quiet_s = min(quiet_s, look.now - look.history.checkpoint_at)
    if quiet_s <= limit:
        return None
    return Verdict(
        kind=VerdictKind.SILENT,
        reason=Message("signals.silent", minutes=quiet_s / 60),
        cause=Cause.SILENCE,
        step=observation.step if look.step_known else -1,
        limits={"silence_s": limit, "quiet_s": quiet_s},
    )


def silence_over(history: History, observation: Observation, config: RunConfig, since: float) -> bool:
    """Whether there was a sign of progress after the warning at `since`."""
    quiet_s = _quiet_s(observation)
    signals = any(has_signal(worker) for _, worker in observation.workers)
    wrote = quiet_s is not None and quiet_s <= config.monitor.silence_s
    return signals or wrote or history.checkpoint_at > since


def _quiet_s(observation: Observation) -> float | None:
    """Seconds since output on any node. None if a worker has a progress signal, or no agent measures it."""
    if any(has_signal(worker) for _, worker in observation.workers):
        return None
    return output_idle_s(observation)
