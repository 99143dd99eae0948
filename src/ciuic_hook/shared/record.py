"""What the hook tells the node agent about a process: one small JSON file each, beside the progress records."""

from __future__ import annotations

import glob
import json
import os
from dataclasses import asdict, dataclass, field, fields, replace
from enum import Enum
from typing import Any

from ciuic_hook.shared.atomic import replace_file

DIRECTORY_VARIABLE = "CIUIC_RANKS"


class Source(str, Enum):
    """Where a worker's progress comes from, the most exact first."""

    PROGRAM = "program"  # its own reports; with an unknown phase it has made none
    FRAMEWORK = "framework"  # step, loss and phase from Trainer, Lightning or the DeepSpeed engine
    LOG = "log"  # step and loss from its output; the phase is unknown
    ACTIVITY = "activity"  # optimizer and forward calls move the counter; step and phase are unknown
    PROCESS = "process"  # the state of the process alone

    @classmethod
    def of(cls, word: object) -> Source:
        """A source from a later release is trusted least."""
        return next((source for source in cls if source.value == word), cls.PROCESS)


@dataclass(frozen=True)
class RankRecord:
    """A process that trains, or that a launcher started as a rank."""

    pid: int
    started: int  # field 22 of /proc/PID/stat, which tells a reused pid apart
    rank: int
    local_rank: int
    world_size: int
    page: str  # path of its progress record
    source: Source = Source.PROCESS
    framework: str = ""
    saves: bool = False  # whether it answers SIGUSR1 with a checkpoint and exit code 75
    exit_code: int | None = None  # set by the process as it exits, or by a parent that has the hook
    confirmed: bool = False  # it has joined a process group or trains; until then the record may be removed
    numerics: dict[str, Any] = field(default_factory=dict, hash=False)  # the report of its NaN monitor
    parent: int = 0  # for a rank that is gone before the agent looks
    keeper: int = 0  # pid of the rank proxy that can restart it warm
    cold: dict[str, Any] = field(
        default_factory=dict, hash=False
    )  # why there is none: a message's code and args
    total: int = 0  # the step at which its newest training is to end; 0: unknown
    finished: bool = False  # that training has come to its end, early stopping included
    left: bool = False  # the program has left the loop by itself, which may be early stopping
    stepped: bool = False  # it has done an optimizer step
    waits: str = ""  # "collective" or "backward", while its main thread stands still in one
    managed: bool = False  # the program restarts this process itself, as Ray does
    counted: int = 0  # the steps of a loop that no framework drives, only to be shown; 0: unknown
    loss: float | None = None  # of that loop


def record_path(directory: str, node: str, pid: int) -> str:
    return os.path.join(directory, f"{node}-p{pid}.json")


def exit_path(record: str) -> str:
    """The file in which a process leaves its exit code, as one byte, after Python has shut down."""
    return record.removesuffix(".json") + ".exit"


def write_record(directory: str, node: str, record: RankRecord) -> None:
    """Create or replace the record atomically."""
    replace_file(record_path(directory, node, record.pid), json.dumps(asdict(record)).encode())


def read_record(path: str) -> RankRecord | None:
    """None if the file is gone or is not a record."""
    try:
        with open(path, encoding="utf-8") as file:
            value = json.load(file)
        record = RankRecord(
            **{item.name: value[item.name] for item in fields(RankRecord) if item.name in value}
        )
    except (OSError, ValueError, TypeError):
        return None
    code = _exit_byte(path) if record.exit_code is None else record.exit_code
    return replace(record, source=Source.of(record.source), exit_code=code)


def _exit_byte(record: str) -> int | None:
    try:
        with open(exit_path(record), "rb") as file:
            return next(iter(file.read(1)), None)
    except OSError:
        return None


def read_records(directory: str, node: str) -> list[RankRecord]:
    """The records of one node, by rank."""
    paths = glob.glob(glob.escape(os.path.join(directory, node)) + "-p*.json")
    return sorted(filter(None, map(read_record, paths)), key=lambda record: (record.rank, record.started))
