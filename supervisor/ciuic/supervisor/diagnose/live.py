"""Diagnose log lines held in memory.

Pure: the catalogue is data of this package, read once in a process, like code.
"""

from functools import cache, lru_cache

from ciuic.supervisor.diagnose.catalogue import Entry, load
from ciuic.supervisor.diagnose.prefilter import Gate
from ciuic.supervisor.diagnose.ranking import judge
from ciuic.supervisor.diagnose.scan import gate_of, scan
from ciuic.supervisor.diagnose.verdict import Diagnosis


@lru_cache(maxsize=20_000)
def diagnose_lines(lines: tuple[str, ...]) -> Diagnosis:
    """What these lines say. Remembered: every tick asks again for each end that it sees."""
    data = "".join(f"{line}\n" for line in lines).encode(errors="replace")
    return judge([scan([data], "", 0, load(), the_gate())], load())


@lru_cache(maxsize=1024)
def known_entry(name: str) -> Entry | None:
    """The entry that a journal names; None where it names none, or one that the catalogue no longer has."""
    return next((entry for entry in load().entries if entry.name == name), None)


@cache
def the_gate() -> Gate:
    """The gate of this package's catalogue."""
    return gate_of(load())
