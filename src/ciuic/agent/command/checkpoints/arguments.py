"""Fills in `checkpoint.resume_args` for one checkpoint."""

import re
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.config.sections.checkpoint import STEP, Checkpoint
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic_hook.shared.saves.ledger import ENGINE, LedgerEntry


def arguments_for(save: LedgerEntry, run: RunDir, config: RunConfig) -> tuple[tuple[str, ...], str]:
    """The arguments; or none, and why the program must not start."""
    words = config.checkpoint.resume_args
    if any(map(STEP.search, words)):
        if (step := _step_of(save, run, config)) is None:
            return (), Message("resume.step_unknown", path=save.path, run=run.run_id)
        words = [STEP.sub(str(step), word) for word in words]
    return tuple(word.replace("{checkpoint}", save.path) for word in words), ""


def _step_of(save: LedgerEntry, run: RunDir, config: RunConfig) -> int | None:
    """By the current settings, so that a user can correct them after the save."""
    settings = config.checkpoint
    if not settings.foreign_glob:  # the program may name its checkpoints by another count than ours
        tag = next((name.partition("/")[0] for name in save.files if "/" in name), "")
        numbers = re.findall(r"\d+", tag if save.training == ENGINE else Path(save.path).name)
        return save.step if not numbers or save.step in set(map(int, numbers)) else None
    base = Path(config.job.workdir or run.path)
    pattern = CheckpointPattern(settings.foreign_glob, settings.foreign_step, base, run.path)
    explicit = settings.foreign_step != Checkpoint.model_fields["foreign_step"].default
    step = pattern.certain_step(save.path, by_expression=explicit)
    return None if save.rewritten and step == save.step and not explicit else step  # the number of a slot
