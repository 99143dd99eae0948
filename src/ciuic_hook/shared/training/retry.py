"""What a restart is told about the failures before it."""

from __future__ import annotations

import json
import os
from typing import Any, NamedTuple

_VARIABLES = (
    "CIUIC_FAILED_STEP",
    "CIUIC_SUSPECT_STEP",
    "CIUIC_SKIP_STEPS",
    "CIUIC_TRAINED_S",
    "CIUIC_FAULTS",
)
_APPROACH = 4  # steps


class Retry(NamedTuple):
    """`failed_step`: the steps that were complete at a failure that may recur.

    `suspect_step`: a script must not resume from what was written of a snapshot of this step or a later one.
    Each is 0 if there is none. `skips`: a training, its step to skip, the checksum of the indices that cannot be read,
    and the number of batches in a step. `trained_s` and `faults`: of all earlier starts together.
    """

    failed_step: int = 0
    suspect_step: int = 0
    skips: Any = ()
    trained_s: int = 0
    faults: int = 0

    @classmethod
    def from_environment(cls) -> Retry:
        return cls(*(json.loads(os.getenv(name) or "0") or unset for name, unset in zip(_VARIABLES, cls())))

    def variables(self) -> dict[str, str]:
        return {name: json.dumps(value) for name, value in zip(_VARIABLES, self) if value}

    def approaches(self, step: int) -> bool:
        """Whether a snapshot is due after this step. The rank that failed may have been one step ahead."""
        return bool(self.failed_step) and -1 <= self.failed_step - step < _APPROACH
