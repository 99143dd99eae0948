"""code-gNNNN.json: the identity of the code that a generation started with, as its first node saw it."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from contract import files
from contract.decoding import read_record
from contract.layout import RunDir

VERSION = 1


@dataclass(frozen=True, kw_only=True)
class CodeChange:
    """What differs from the start before.

    `used`: files that the command refers to. `tracked`: other source files of its checkout. `unused`: an sbatch script
    whose stored copy runs instead. `commits`, `versions` (of ciuic): before and now, if they differ.
    `preloaded`: the workers were forked from a process that had imported the earlier code.
    """

    used: tuple[str, ...] = ()
    tracked: tuple[str, ...] = ()
    unused: tuple[str, ...] = ()
    commits: tuple[str, ...] = ()
    versions: tuple[str, ...] = ()
    preloaded: bool = False

    def __bool__(self) -> bool:
        return bool(self.used or self.tracked or self.unused or self.commits or self.versions)


@dataclass(frozen=True, kw_only=True)
class CodeRecord:
    """Paths with hashes, never contents. `complete`: no limit of the search was reached.

    `loose`: those of `used` that only may be loaded. `generated`: files that appeared while the run trained.
    `server`: the fork server that has preloaded the trainer. `stale`: files that changed after its imports.
    """

    used: Mapping[str, str] = field(default_factory=dict)
    tracked: Mapping[str, str] = field(default_factory=dict)
    unused: Mapping[str, str] = field(default_factory=dict)
    commit: str = ""
    ciuic: str = ""
    directory: str = ""
    command: str = ""
    complete: bool = True
    loose: tuple[str, ...] = ()
    generated: tuple[str, ...] = ()
    server: str = ""
    stale: tuple[str, ...] = ()
    change: CodeChange = CodeChange()


def write_code(run: RunDir, attempt: int, generation: int, record: CodeRecord) -> None:
    data = json.dumps({"version": VERSION, **asdict(record)})  # escaped: a path need not be UTF-8
    files.replace_file(run.attempt(attempt).code(generation), data.encode())


def read_code(run: RunDir, attempt: int, generation: int) -> CodeRecord | None:
    """None if the record is missing or damaged: no decision depends on it."""
    try:
        return read_record(CodeRecord, run.attempt(attempt).code(generation))
    except (OSError, ValueError):
        return None
