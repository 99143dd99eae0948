"""The value of sbatch's `--signal`."""

import re
import signal
from dataclasses import dataclass

_FORM = re.compile(r"(?:(?P<flags>[RB]{1,2}):)?(?:SIG)?(?P<signal>\w+)(?:@(?P<seconds>\d{1,5}))?", re.ASCII)
_DEFAULT_S = 60


@dataclass(frozen=True, kw_only=True)
class WarningSignal:
    """Sent `seconds` before the time limit: to the batch shell, or else to the tasks of every step."""

    number: int
    seconds: int
    batch_only: bool
    overlaps_reservation: bool


def parse_signal(text: str) -> WarningSignal | None:
    """None if it is not valid."""
    found = _FORM.fullmatch(text.upper())
    known = {key: int(item) for item in signal.Signals for key in (item.name[3:], str(item.value))}
    if found is None or found["signal"] not in known:
        return None
    return WarningSignal(
        number=known[found["signal"]],
        seconds=int(found["seconds"] or _DEFAULT_S),
        batch_only="B" in (found["flags"] or ""),
        overlaps_reservation="R" in (found["flags"] or ""),
    )
