"""What a node reports about NaN and infinity in a custom script."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any

from ciuic.states import Cause

if TYPE_CHECKING:
    from ciuic.config import RunConfig

_LASTING_STEPS = 10
NORM, LOSS, WEIGHTS = "norm", "loss", "weights"
# The last words of a rank that the hook ends, or of a command that the agent gives up.
AT_THE_END = ", and the program has ended"
FAILURE = re.compile(
    rf"the (weights|loss)(?: of rank (\d+))? (?:are|is) not finite(?: since step (\d+))?({AT_THE_END})?$"
)


@dataclass(frozen=True, kw_only=True)
class NonFinite:
    """The newest series of steps with such a value, from `step` (0: unknown) on. It stays after the series has ended.

    `rank` is None for what the output shows. `checked`: the hook checks the weights. `doubtful`: a checkpoint that is
    written now may hold NaN. `fatal`: a restart or a stop may follow. `abandoned`: the series ended because
    another training began. `training`: that of non-finite weights, if the hook resumes it. `later_trial`: an
    independent training came before it.
    """

    what: str
    step: int = 0
    count: int = 1
    ongoing: bool = True
    rank: int | None = None
    checked: bool = False
    doubtful: bool = False
    fatal: bool = False
    abandoned: bool = False
    training: str = ""
    later_trial: bool = False

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> "NonFinite":
        return cls(**{item.name: value[item.name] for item in fields(cls) if item.name in value})

    @property
    def lasts(self) -> bool:
        return self.ongoing and (self.what == WEIGHTS or self.count >= _LASTING_STEPS)

    @property
    def severity(self) -> tuple[bool, bool, bool, bool]:
        return self.ongoing, self.what == WEIGHTS, self.what == LOSS, self.rank is not None


def alerts_only(config: "RunConfig") -> bool:
    """Whether NaN must neither end the program nor decide where it resumes."""
    return config.numerics.on_nan == "alert" or config.supervisor.observe_only or not config.metadata.watched


def first_nan_after(config: "RunConfig") -> int:
    """`Control.nan_after` for a new run, which may start before its supervisor."""
    rule = config.supervisor.rules.get(Cause.NAN)
    never = rule is not None and (rule.retry == "never" or rule.budget == 1)
    return -1 if never or config.supervisor.max_failures <= 1 else 0
