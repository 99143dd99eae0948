"""copies/KIND.json: the replication status, written only by the replicating process."""

from dataclasses import asdict, dataclass
from pathlib import Path

from ciuic.formats.decoding import Text, read_record
from ciuic.formats.layout import RunDir, checkpoint_name
from ciuic.messages import with_codes
from ciuic.replicas.store import Trouble
from ciuic.replicas.target import Kind
from ciuic.system import files

_VERSION = 1
Mark = tuple[int, int, int]  # step, attempt, generation


@dataclass(frozen=True, kw_only=True)
class Report:
    """Times are UTC seconds of the copier's host, which is the supervisor's too.

    `newest`: what was copied completely last, at `copied_at`. `behind_since`: since when something newer waits, 0.0
    when nothing does; `was_behind_since`: the same of the last time that is over. `trouble`: why the newest try
    failed, None while all is well. `tries`: failed ones in a row, the last at `tried_at`. `sent` of `total` bytes.
    `stamp`: the entry of a custom script's checkpoint up to which nothing is left to copy.
    """

    where: str = ""
    newest: Mark | None = None
    copied_at: float = 0.0
    behind_since: float = 0.0
    was_behind_since: float = 0.0
    trouble: Trouble | None = None
    text: Text = ""
    tries: int = 0
    tried_at: float = 0.0
    sending: str = ""
    sent: int = 0
    total: int = 0
    stamp: str = ""

    def covers(self, mark: Mark, stamp: str) -> bool:
        return self.stamp == stamp if stamp else self.newest == mark

    @property
    def name(self) -> str:
        """Name of the newest copy, "" before the first."""
        return checkpoint_name(*self.newest) if self.newest else ""


def report_path(run: RunDir, kind: Kind) -> Path:
    return run.copies / f"{kind}.json"


def lock_path(run: RunDir, kind: Kind) -> Path:
    return run.copies / f"{kind}.lock"


def write_report(run: RunDir, kind: Kind, report: Report) -> None:
    run.copies.mkdir(exist_ok=True)
    files.replace_json(report_path(run, kind), {"version": _VERSION, **with_codes(asdict(report))})


def read_report(run: RunDir, kind: Kind) -> Report | None:
    """The report, None when there is none.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    return read_record(Report, report_path(run, kind))
