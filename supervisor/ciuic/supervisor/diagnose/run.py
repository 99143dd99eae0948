"""From log files to a diagnosis: the part that reads."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from ciuic.messages import code_of
from ciuic.supervisor.diagnose.catalogue import load
from ciuic.supervisor.diagnose.findings import FileScan
from ciuic.supervisor.diagnose.guesses import with_guess
from ciuic.supervisor.diagnose.live import the_gate
from ciuic.supervisor.diagnose.ranking import judge
from ciuic.supervisor.diagnose.read import EMPTY, UNREADABLE, Problem, blocks, sources
from ciuic.supervisor.diagnose.scan import scan
from ciuic.supervisor.diagnose.verdict import Diagnosis
from ciuic.system.masking import masker, strip_escapes


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`diagnosis` is None when nothing could be read; `problems` say why."""

    diagnosis: Diagnosis | None
    problems: tuple[Problem, ...]
    files: int
    written: float | None = None  # when the newest of the logs was last written, where they are plain files


def diagnose(paths: Sequence[str], stdin: IO[bytes] | None = None, *, now: float | None = None) -> Outcome:
    """Read every log and judge them together. With `now`, the age of the files counts too."""
    catalogue = load()
    gate = the_gate()
    secrets = masker(os.environ)

    def mask(text: str) -> str:
        return secrets(strip_escapes(text))

    scans: list[FileScan] = []
    problems: list[Problem] = []
    for source in sources(list(paths), stdin):
        if isinstance(source, Problem):
            problems.append(source)
            continue
        try:
            scans.append(scan(blocks(source.stream), source.name, len(scans), catalogue, gate, mask=mask))
        except UNREADABLE as error:
            problems.append(Problem(name=source.name, why=f"{type(error).__name__}: {error}"))
    if not any(found.lines for found in scans):
        empty = tuple(Problem(name=found.name, why=EMPTY) for found in scans)
        return Outcome(diagnosis=None, problems=(*problems, *empty), files=0)
    # Beside logs a directory holds all sorts of things: only what was named is missed.
    told = tuple(item for item in problems if code_of(item.why) != "diagnose.not_text" or item.name in paths)
    written = _written(scans)
    diagnosis = judge(scans, catalogue, idle_s=0.0 if written is None or now is None else now - written)
    diagnosis = with_guess(diagnosis, scans, catalogue, mask)
    return Outcome(diagnosis=diagnosis, problems=told, files=len(scans), written=written)


def _written(scans: Sequence[FileScan]) -> float | None:
    try:
        return max(Path(found.name).stat().st_mtime for found in scans)
    except (OSError, ValueError):
        return None
