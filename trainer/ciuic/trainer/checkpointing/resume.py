"""The resume point, chosen by rank 0 and verified by all ranks when a generation starts."""

import logging
import re
from dataclasses import asdict, dataclass, replace

from ciuic.config import RunConfig
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Manifest
from ciuic.formats.checkpoints.resume import record_resume
from ciuic.formats.snapshots.records import Located, Tier
from ciuic.system import files
from ciuic.trainer.checkpointing.memory.reader import find_snapshot
from ciuic.trainer.checkpointing.provenance import CONFIG_NAME, changes, code_version
from ciuic.trainer.checkpointing.restore import ReplicaRestore, newest_state
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import RefusedError
from ciuic.trainer.runtime.progress import Progress
from ciuic.trainer.runtime.shared_reads import SharedReads
from ciuic.trainer.runtime.worker import UNKNOWN_GENERATION, Worker
from ciuic_hook.shared.progress import ProgressRecord

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class ResumePoint:
    """The decision of rank 0 for all. `checkpoint` is a directory's name, "" for a fresh start.

    `ranks` is how many wrote it. `skip_windows`: the sampler positions that the run had jumped over, or was to, then.
    With a `snapshot`, `checkpoint` is its name, and `saved_step` the step of the newest checkpoint on disk.
    """

    generation: int
    checkpoint: str
    progress: Progress
    ranks: int = 0
    skip_windows: tuple[tuple[int, int], ...] = ()
    snapshot: Located | None = None
    saved_step: int = 0


def agree_on_resume(
    config: RunConfig, worker: Worker, ranks: Ranks, page: ProgressRecord
) -> tuple[Worker, ResumePoint]:
    """The worker (its generation known now) and the resume point, recorded durably before anybody trains.

    What is missing or damaged here is brought back from a copy first. The ranks share the reading, and all mark
    progress as long as it advances.

    Raises:
        RefusedError: on all ranks, when this generation must not train.
    """
    team = SharedReads(ranks, page)
    recall = ReplicaRestore(config, worker, team)

    def decided() -> ResumePoint | RefusedError:
        try:
            return _decide(worker, recall)
        except RefusedError as error:
            return error

    answer = team.lead(decided)
    if isinstance(answer, Exception):
        raise answer
    return replace(worker, generation=answer.generation), answer


def _decide(worker: Worker, recall: ReplicaRestore) -> ResumePoint:
    if not worker.supervised:
        worker = _next_generation(worker)
    search = find_snapshot(worker, recall.team)
    if search.problem:
        log.warning("snapshots: %s", search.problem)
    point, tier = _choose(worker, recall, search.found)
    if not point.checkpoint and worker.bounds.min_step > 0:
        raise RefusedError(
            f"no valid checkpoint with step {_range(worker)} under {worker.run.checkpoints}, and one was expected; "
            f"not starting from step 0{recall.why_not}"
        )
    record = {
        "path": point.checkpoint,
        "attempt": worker.attempt,
        "generation": worker.generation,
        "ranks": point.ranks,
        "restored_from": recall.restored_from,
        "tier": tier,
        "fallback": search.problem,
        **asdict(point.progress),
    }
    path = worker.run.attempt(worker.attempt).resume(worker.generation)
    try:
        created = record_resume(worker.run, worker.attempt, worker.generation, **record)
    except FileNotFoundError:
        raise RefusedError(
            f"{path.parent} is not there: the run directory vanished or is not mounted"
        ) from None
    if not created:
        raise RefusedError(f"{path} exists: this generation has been started before (fenced)")
    worker.run.checkpoints.mkdir(exist_ok=True)
    where = " in a peer's memory" if tier == "peer" else " in memory"
    log.info("starting from %s%s", point.checkpoint or "step 0", where if point.snapshot else "")
    return point


def _choose(worker: Worker, recall: ReplicaRestore, snapshot: Located | None) -> tuple[ResumePoint, str]:
    found = newest_state(worker, recall, snapshot)
    if isinstance(found, Located):
        point = _point(worker, found.name, found.manifest)
        return replace(point, snapshot=found, saved_step=_saved_step(worker, found.manifest.step)), found.tier
    if found is None or found.manifest is None:
        return ResumePoint(generation=worker.generation, checkpoint="", progress=Progress()), ""
    return _point(worker, found.path.name, found.manifest), Tier.COPY if recall.restored_from else Tier.DISK


def _saved_step(worker: Worker, at_most: int) -> int:
    """The step of the newest checkpoint, judged by its manifest alone; 0 without one."""
    found = manifest.candidates(
        worker.run,
        before=(worker.attempt, worker.generation),
        bounds=replace(worker.bounds, max_step=at_most),
        deep=False,
        skipped=lambda _: None,
        verify=lambda *_: "",
    )
    return next((checkpoint.step for checkpoint in found), 0)


def _point(worker: Worker, name: str, what: Manifest) -> ResumePoint:
    if what.world_size != worker.world_size:
        log.warning("%s was written by %d ranks, %d read it", name, what.world_size, worker.world_size)
    progress = Progress(step=what.step, tokens=what.tokens, position=what.position)
    return ResumePoint(
        generation=worker.generation,
        checkpoint=name,
        progress=progress,
        ranks=what.world_size,
        skip_windows=what.skip_windows,
    )


def tell_changes(worker: Worker, point: ResumePoint, config: RunConfig) -> None:
    """Say what is not as it was when the checkpoint was written. Nothing is refused for it here."""
    if not worker.leads or not point.checkpoint:
        return
    directory = worker.run.checkpoints / point.checkpoint
    what = point.snapshot.manifest if point.snapshot else manifest.examine(directory, deep=False).manifest
    if what is not None and what.code not in {"", code_version()}:
        log.warning("code changed since %s: %s, was %s", point.checkpoint, code_version(), what.code)
    before = None if point.snapshot else files.read_bytes(directory / CONFIG_NAME)
    for line in changes(before.decode(), config) if before is not None else []:
        log.warning("setting changed since %s: %s", point.checkpoint, line)
    new = sorted({*worker.skip_windows} - {*point.skip_windows})
    if new:
        log.info("skipped from now on: sampler positions %s", ", ".join(f"[{a}, {b})" for a, b in new))


def _next_generation(worker: Worker) -> Worker:
    """Without an agent nobody numbers the starts: count the records of earlier ones."""
    attempt = worker.run.attempt(worker.attempt)
    attempt.path.mkdir(parents=True, exist_ok=True)
    numbers = [
        int(m[1]) for path in attempt.path.iterdir() if (m := re.match(r"resume-g(\d+)\.json\Z", path.name))
    ]
    return replace(worker, generation=max(numbers, default=UNKNOWN_GENERATION) + 1)


def _range(worker: Worker) -> str:
    bounds = worker.bounds
    return (
        f"of at least {bounds.min_step}"
        if bounds.max_step < 0
        else f"in [{bounds.min_step}, {bounds.max_step}]"
    )
