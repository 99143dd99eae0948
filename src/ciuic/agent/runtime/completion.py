"""Whether an exit with 0 completes the run. The agent must know before it leaves: that decides the job's exit code."""

from ciuic.formats.protocol.training import TrainingStatus

VERDICT_S = 45.0  # the supervisor may wait 30 s for the record of a last checkpoint


def completes(training: TrainingStatus | None, *, asked: bool, reached: int) -> bool | None:
    """None if only the supervisor can tell. `asked`: to save. `reached`: the step of the previous start."""
    if training is None:
        return True
    if asked and training.step < training.total:
        return False
    if training.finished or 0 < training.total <= training.step:
        return True
    behind = training.step < reached and not training.relative
    return False if training.out_of_time or (asked and behind) else None if behind else True
