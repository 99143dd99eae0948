"""Warns of a custom script that gives no progress signal and has written nothing for long. It is never killed for that."""

from ciuic.config import RunConfig
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.states import Cause, Phase, VerdictKind
from ciuic.supervisor.core.detect.stall import _inactive_s
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput, output_idle_s
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.progress_sources import has_signal
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import Verdict


def judge_quiet(inputs: JudgeInput) -> Verdict | None:
    """SILENT: neither output nor a checkpoint within `monitor.silence_s`."""
    observation, limit = inputs.observation, inputs.config.monitor.silence_s
    if can(inputs.observation, inputs.config, Capability.FULL_PROGRESS) or inputs.ending:
        return None
    if lingering := _lingering(inputs):
        return lingering
    quiet_s = _quiet_s(observation)
    if quiet_s is None or not inputs.live_workers:
        return None
    if inputs.history.newest_checkpoint is not None:
        quiet_s = min(quiet_s, inputs.now - inputs.history.checkpoint_at)
    if quiet_s <= limit:
        return None
    return Verdict(
        kind=VerdictKind.SILENT,
        reason=Message("signals.silent", minutes=quiet_s / 60),
        cause=Cause.SILENCE,
        step=observation.step if inputs.step_known else -1,
        limits={"silence_s": limit, "quiet_s": quiet_s},
    )


def is_exiting(inputs: JudgeInput) -> bool:
    """Whether the program's training is over while it still runs."""
    training = training_of(inputs.observation)
    if training is None or not (live := [worker for _, worker in inputs.live_workers]):
        return False
    ended = training.finished and not any(has_signal(item) and item.phase is not Phase.EXIT for item in live)
    return ended or all(worker.phase is Phase.EXIT for worker in live)


def _lingering(inputs: JudgeInput) -> Verdict | None:
    """SILENT: after its training, the program neither exits nor works. An evaluation or an upload may follow it."""
    training, monitor = training_of(inputs.observation), inputs.config.monitor
    if training is None or not is_exiting(inputs):
        return None
    signs = [output_idle_s(inputs.observation), training.others_idle_s]
    signs += [_inactive_s(worker) for _, worker in inputs.live_workers]
    idle_s = min(seconds for seconds in signs if seconds is not None)
    if idle_s <= min(
        monitor.silence_s, max(monitor.hang_floor_s, (monitor.grace_s or monitor.silence_s) / 2)
    ):
        return None
    return Verdict(
        kind=VerdictKind.SILENT,
        reason=Message("completion.lingering", seconds=idle_s),
        cause=Cause.SILENCE,
        step=training.step or -1,
        limits={"lingers": True, "quiet_s": idle_s},
    )


def silence_over(history: History, observation: Observation, config: RunConfig, since: float) -> bool:
    """Whether there was a sign of progress after the warning at `since`."""
    notice = history.notices.get(Cause.SILENCE)
    if notice is not None and notice.seen.limits.get("lingers"):
        return not is_exiting(JudgeInput(observation=observation, history=history, config=config, now=since))
    quiet_s = _quiet_s(observation)
    signals = any(has_signal(worker) for _, worker in observation.workers)
    wrote = quiet_s is not None and quiet_s <= config.monitor.silence_s
    return signals or wrote or history.checkpoint_at > since


def _quiet_s(observation: Observation) -> float | None:
    """Seconds since output on any node. None if a worker has a progress signal, or no agent measures it."""
    if any(map(has_signal, observation.distinct_workers)):
        return None
    return output_idle_s(observation)
