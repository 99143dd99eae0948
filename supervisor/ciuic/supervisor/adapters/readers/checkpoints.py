"""Reads a run's newest valid checkpoint and its resume points incrementally."""

import contextlib
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.formats.checkpoints.manifest import NAME, Checkpoint, directories, examine, in_lineage
from ciuic.formats.checkpoints.resume import check_from
from ciuic.formats.journal.checks import LISTS, ResumeChecked
from ciuic.formats.layout import RunDir, parse_checkpoint_name
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.messages import restore_codes
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.system.files import read_json

_Stamp = tuple[int, int]  # mtime (ns) and size of the manifest
_Check = tuple[_Stamp | None, Checkpoint, float]  # with its expiry (monotonic)
_OLDER = 4  # a roll-back may need one of them
_RECHECK_S = 2.0
_RECHECK_SHARE = 0.002  # of the time: a checkpoint with thousands of shards is checked less often


class ResumeReader:
    """Reads the step at which each (attempt, generation) resumed. Records never change, so they are cached."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._found: dict[tuple[int, int], int] = {}
        self._records: dict[tuple[int, int], dict[str, Any]] = {}
        self._first = True
        self._checks: dict[tuple[int, int], ResumeChecked] = {}
        self._read: set[Path] = set()

    def poll(self, attempt: int) -> dict[tuple[int, int], int]:
        """All records. After the first poll only the newest attempt can have new ones."""
        pattern = "*" if self._first else self._run.attempt(attempt).path.name
        for path in self._run.attempts.glob(f"{pattern}/resume-g*.json"):
            key = (int(path.parent.name), int(path.stem.removeprefix("resume-g")))
            if key in self._found:
                continue
            record = read_json(path)
            if record is not None and isinstance(record.get("step"), int):
                self._found[key], self._records[key] = record["step"], restore_codes(record)
        self._first = False
        return self._found

    def _checked(self, attempt: int) -> tuple[ResumeChecked, ...]:
        """The sum of the checks of each of its generations. An unreadable one does not hold up the run."""
        for path in sorted(set(self._run.attempt(attempt).path.glob("check-g*.json")) - self._read):
            with contextlib.suppress(OSError, ValueError):
                if (record := read_json(path)) and (check := check_from(record)):
                    names = {key: tuple(one_line(it, 90) for it in getattr(check, key)) for key in LISTS}
                    generation = int(path.name.split("-")[1][1:])
                    found = ResumeChecked(attempt=attempt, generation=generation, **{**vars(check), **names})
                    self._checks[found.at] = self._checks.get(found.at, found).plus(found)
                    self._read.add(path)
        return tuple(item for item in self._checks.values() if item.attempt == attempt)

    def restored_from(self, at: tuple[int, int]) -> str:
        """The place whose copy this generation brought back, "" when it did not."""
        return str(self._records.get(at, {}).get("restored_from", ""))

    def source(self, at: tuple[int, int]) -> tuple[str, str]:
        """The tier that this generation resumed from and why it fell back; "" for what its record does not say."""
        record = self._records.get(at, {})
        return str(record.get("tier") or ""), str(record.get("fallback") or "")


class CheckpointReader:
    """Finds the newest valid checkpoints by a shallow check. Results expire, because a shard can be lost later."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._known: dict[str, _Check] = {}

    def poll(self, resumes: dict[tuple[int, int], int]) -> CheckpointReading | None:
        """The newest valid one of the lineage, and the steps of a few before it."""
        known, self._known = self._known, {}
        found: list[CheckpointReading] = []
        times: list[float] = []
        for directory in directories(self._run):
            step, attempt, generation = parse_checkpoint_name(directory.name) or (0, 0, 0)
            if not in_lineage(step, (attempt, generation), resumes):
                continue
            stamp, checkpoint, _ = self._known[directory.name] = _checked(
                directory, known.get(directory.name)
            )
            if checkpoint.valid:
                saved_at = checkpoint.manifest.saved_at if checkpoint.manifest else 0.0
                times.append(saved_at or (stamp[0] / 1e9 if stamp else 0.0))
                found.append(
                    CheckpointReading(
                        step=step,
                        attempt=attempt,
                        generation=generation,
                        path=str(directory),
                        flushed=bool(checkpoint.manifest and checkpoint.manifest.facts.get(FLUSHED)),
                    )
                )
            if len(found) > _OLDER:
                break
        older = tuple(item.step for item in found[1:])
        return replace(found[0], older=older, saved_at=tuple(times)) if found else None


def _checked(directory: Path, before: _Check | None) -> _Check:
    stamp, start = _stamp(directory / NAME), time.monotonic()
    if before and before[0] == stamp and start < before[2]:
        return before
    checkpoint = examine(directory, deep=False)
    return stamp, checkpoint, start + max(_RECHECK_S, (time.monotonic() - start) / _RECHECK_SHARE)


def _stamp(path: Path) -> _Stamp | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return (status.st_mtime_ns, status.st_size)
