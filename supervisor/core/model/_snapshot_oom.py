"""Snapshots stay off after an out-of-memory kill that they may have caused."""

from dataclasses import replace

from contract.journaling.history import History
from contract.states import Cause
from supervisor.core.model._snapshots import resumed_by_user
from supervisor.core.model.observation import Observation
from supervisor.core.model.verdict import Verdict

_RELEVANT_BYTES = 32 << 20
_HELD = "snapshot_bytes"  # in a failure's limits


def with_snapshot_memory(verdict: Verdict, observation: Observation) -> Verdict:
    """The program has not yet failed by itself, so this kill has no signature that a later one could repeat."""
    if verdict.cause != Cause.HOST_OOM:
        return verdict
    held = max((max(it.held_bytes, it.released_bytes) for it in observation.snapshots.values()), default=0)
    return (
        replace(verdict, signature="", limits={**verdict.limits, _HELD: held})
        if held >= _RELEVANT_BYTES
        else verdict
    )


def after_oom(history: History, at: tuple[int, int]) -> bool:
    """For the generation `at`. It lasts until a user resumes the run."""
    resumed = max((item.number for item in history.attempts if resumed_by_user(item)), default=0)
    failures = (item.verdict for item in history.failures)
    return any(_HELD in it.limits and (resumed, 0) <= (it.attempt, it.generation) < at for it in failures)
