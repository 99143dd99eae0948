"""After a failure that ciuic's snapshots or parking may have caused, the run goes without them."""

import re
from collections.abc import Iterator
from dataclasses import replace

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.states import Cause, Source
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.snapshots import resumed_by_user
from ciuic.supervisor.core.model.verdict import Verdict

WITHOUT = "without"  # in a failure's limits: what the next start goes without
SNAPSHOTS, PARKING = "snapshots", "parking"
_HELD = "snapshot_bytes"  # in its place for a host OOM, up to release 0.3
_RELEVANT_BYTES = 32 << 20
_CAUSES_OF_PARKING = frozenset({Cause.TRACEBACK, Cause.IMPORT, Cause.GPU_ERROR, Cause.HANG})
# Of the failure catalogue: a crash, or what libraries say if they get wrong answers about the GPU.
_ENTRIES_OF_PARKING = frozenset(
    {"exit-crashed", "exit-aborted", "python-fatal", "gpu-not-usable", "likely-no-device"}
    | {"cuda-wrong-build", "triton-or-jit", "config-refused", "likely-setting"}
)
_PLAIN_MISTAKE = re.compile(
    r"No module named|cannot import name|cannot open shared object|(Syntax|Name)Error"
)


def with_precaution(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """Each is suspected once for a cause, and not of what has already happened at this step without it."""
    at = (inputs.observation.attempt, inputs.observation.generation)
    feature = SNAPSHOTS if _of_snapshots(inputs, verdict) else PARKING if _of_parking(inputs, verdict) else ""
    if not (feature and verdict.failed) or goes_without(feature, inputs.history, at):
        return verdict
    earlier = (item for item in _failures(inputs.history, at) if item.cause == verdict.cause)
    if any(item.limits.get(WITHOUT) == feature or item.step == verdict.step for item in earlier):
        return verdict
    nodes = () if verdict.cause == Cause.GPU_HARDWARE else verdict.nodes  # not to blame yet
    return replace(verdict, nodes=nodes, limits={**verdict.limits, WITHOUT: feature})


def precaution(failure: Judged) -> str:
    """What the restart after this failure goes without, and why."""
    return Message(f"alert.without_{failure.limits[WITHOUT]}") if WITHOUT in failure.limits else ""


def goes_without(feature: str, history: History, at: tuple[int, int]) -> bool:
    """For the generation `at`. It lasts until a user resumes the run, or the failure recurs without the feature."""
    first = None
    for failure in _failures(history, at):
        if failure.limits.get(WITHOUT, _HELD in failure.limits and SNAPSHOTS) == feature:
            first = failure
        elif first and _recurs(first, failure):
            first = None
    return first is not None


def _failures(history: History, at: tuple[int, int]) -> Iterator[Judged]:
    """Since a user resumed the run. `history.failures` forgets them at the next checkpoint."""
    resumed = max((item.number for item in history.attempts if resumed_by_user(item)), default=0)
    failures = (item.failure for item in history.generations if item.failure)
    return (item for item in failures if (resumed, 0) <= (item.attempt, item.generation) < at)


def _recurs(first: Judged, later: Judged) -> bool:
    if first.limits.get(WITHOUT) == PARKING:
        return (later.entry, later.signature, later.step) == (first.entry, first.signature, first.step)
    # Snapshots would still add to a lack of host memory.
    return later.cause == first.cause in {Cause.GPU_OOM, Cause.GPU_ERROR} and later.step >= first.step


def _of_snapshots(inputs: JudgeInput, verdict: Verdict) -> bool:
    reports = inputs.observation.snapshots
    large = {node for node, it in reports.items() if max(it.held_bytes, it.released_bytes) >= _RELEVANT_BYTES}
    if verdict.cause == Cause.HOST_OOM:
        return bool(large)
    if verdict.cause == Cause.NODE_FAILURE:  # under cgroup v2, Kubernetes kills the agent too
        return any(reports[node].near_limit for node in large.intersection(verdict.nodes or large))
    fewer_nodes = inputs.generation and inputs.generation.reduced  # then that is the likelier cause
    if fewer_nodes or (verdict.cause != Cause.GPU_OOM and verdict.entry != "cuda-illegal-access"):
        return False
    # The first snapshot begins when a step has ended, and the heartbeat may not show it yet.
    held = any(item.held_bytes for item in reports.values())
    return _has_stepped(inputs, verdict) and (
        held or can(inputs.observation, inputs.config, Capability.SNAPSHOTS)
    )


def _of_parking(inputs: JudgeInput, verdict: Verdict) -> bool:
    """Not in a job that has already trained with it."""
    observation, generations = inputs.observation, inputs.attempt.generations if inputs.attempt else ()
    possible = verdict.cause in _CAUSES_OF_PARKING or verdict.entry in _ENTRIES_OF_PARKING
    if not (possible and observation.resume and observation.resume.parking) or _has_stepped(inputs, verdict):
        return False
    trained = any(it.saved or (it.failure and it.failure.step > (it.resume_step or 0)) for it in generations)
    return not (trained or _PLAIN_MISTAKE.search(verdict.reason))


def _has_stepped(inputs: JudgeInput, verdict: Verdict) -> bool:
    observation = inputs.observation
    sources = {item.source for item in observation.exits} | {item.source for _, item in observation.workers}
    return verdict.step > (observation.resume_step or 0) or Source.ACTIVITY in sources
