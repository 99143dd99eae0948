"""What a restart is told about the failure before it."""

from __future__ import annotations

import os
from typing import NamedTuple

_VARIABLES = ("CIUIC_FAILED_STEP", "CIUIC_SUSPECT_STEP")
_APPROACH = 4  # steps


class Retry(NamedTuple):
    """`failed_step`: the steps that were complete at a failure that may recur.

    `suspect_step`: a script must not resume from what was written of a snapshot of this step or a later one.
    Each is 0 if there is none.
    """

    failed_step: int = 0
    suspect_step: int = 0

    @classmethod
    def from_environment(cls) -> Retry:
        return cls(*(int(os.environ.get(name) or 0) for name in _VARIABLES))

    def variables(self) -> dict[str, str]:
        return {name: str(step) for name, step in zip(_VARIABLES, self) if step}

    def approaches(self, step: int) -> bool:
        """Whether a snapshot is due after this step. The rank that failed may have been one step ahead."""
        return bool(self.failed_step) and -1 <= self.failed_step - step < _APPROACH
