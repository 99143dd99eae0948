"""[run] and [metadata]: name, location, length and labels of a run."""

import re
from typing import Annotated

from pydantic import Field, StringConstraints

from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import TRAINER
from ciuic.messages import Message
from ciuic.system.errors import located

Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9-]{0,39}$")]

WATCHDOG_LABEL = "ciuic.io/watchdog"
CHECKPOINT_PATH_LABEL = "ciuic.io/checkpoint-path"
_BUCKET = re.compile(r"s3://(?P<bucket>[a-z0-9][a-z0-9.-]{1,61}[a-z0-9])(?:/(?P<prefix>[\w.=/-]*))?\Z")


class Run(Section):
    name: Name = "run"
    """First part of the run id and of the Slurm job name: lower-case letters, digits, dashes."""
    root: str = "runs"
    """Root directory of runs, on the shared file system. Relative to the submission directory."""
    steps: Annotated[int, Field(ge=0)] = 0
    """Optimiser steps to train for. The built-in trainer needs one of `steps`, `tokens` and `epochs`; 0 means "not
    set"."""
    tokens: Annotated[int, Field(ge=0)] = 0
    """Tokens to train on, the padding of packed conversations included; 0 means "not set"."""
    epochs: Annotated[float, Field(ge=0, le=1e6), TRAINER.else_dropped()] = 0.0
    """Passes over the training data, rounded up to whole steps; fractions are allowed, 0 means "not set". `steps` and
    `tokens` are computed from it."""
    epoch_samples: Annotated[int, Field(ge=0), TRAINER] = 0
    """Samples in one epoch, all corpora together. Computed when `epochs` is set; leave it out of a recipe."""
    seed: Annotated[int, Field(ge=0, lt=2**31), TRAINER] = 1234
    """Seed of initialisation, data order and dropout."""

    def contradictions(self) -> list[str]:
        if self.epochs:
            given = (self.steps or self.tokens) and not self.epoch_samples
            return [located("epochs", Message("config.several_lengths"))] if given else []
        if self.steps and self.tokens:
            return [located("steps", Message("config.length_required", steps=self.steps, tokens=self.tokens))]
        return []


class Metadata(Section):
    labels: dict[str, str] = Field(default_factory=dict)
    """Arbitrary labels. `ciuic.io/watchdog = "false"` leaves the run unmanaged; checkpoints are replicated to
    `ciuic.io/checkpoint-path = "s3://bucket/prefix"` (see [mirror])."""

    @property
    def watched(self) -> bool:
        """Whether the supervisor may act on this run (the label's default is yes)."""
        return self.labels.get(WATCHDOG_LABEL, "true").strip().lower() != "false"

    @property
    def bucket(self) -> tuple[str, str]:
        """(bucket, prefix) of the object storage that mirrors the checkpoints; ("", "") for none."""
        found = _BUCKET.match(self.labels.get(CHECKPOINT_PATH_LABEL, ""))
        return (found["bucket"], (found["prefix"] or "").strip("/")) if found else ("", "")

    def contradictions(self) -> list[str]:
        problems = []
        value = self.labels.get(WATCHDOG_LABEL, "true")
        if value.strip().lower() not in {"true", "false"}:
            problems.append(
                located("labels", Message("config.label_boolean", label=WATCHDOG_LABEL, value=repr(value)))
            )
        if self.labels.get(CHECKPOINT_PATH_LABEL) and not self.bucket[0]:
            # Not echoed: whoever writes a key into an address must not find it in a log.
            problems.append(located("labels", Message("config.label_bucket", label=CHECKPOINT_PATH_LABEL)))
        return problems
