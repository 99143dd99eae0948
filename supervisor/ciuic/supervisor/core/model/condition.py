"""Something that holds for a run now, and that its users should know. `policy/conditions.py` lists them."""

from collections.abc import Sequence
from dataclasses import dataclass

# The most urgent first. A note describes the run's setup: it needs no action and is never alerted.
SEVERITIES = ("critical", "warning", "info", "note")
URGENT = SEVERITIES[:2]


@dataclass(frozen=True, kw_only=True)
class Condition:
    """`kind` comes from a closed set. `reason` is a whole sentence. `lasting`: it concerns the run's result.

    With a `key` it is alerted, once until that key is closed. The remaining fields are those of that alert, whose
    `lines` are by default the reason and the advice. `asks`: somebody must act, although nothing has failed.
    """

    kind: str
    reason: str
    advice: str = ""
    severity: str = "warning"
    lasting: bool = False
    key: str = ""
    title: str = ""
    place: str = ""
    lines: Sequence[str] = ()
    asks: bool = False
