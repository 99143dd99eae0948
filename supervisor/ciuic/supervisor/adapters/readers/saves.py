"""Reads what the agents have recorded of a custom script's trainings and checkpoints."""

import contextlib
import os
import shutil

from ciuic.formats.checkpoints.pattern import CheckpointPattern, pattern_for
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.non_finite import NonFinite
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.messages import restore_codes
from ciuic.supervisor.core.model.observation import CheckpointNote, CheckpointReading, Jump, ResumeFacts
from ciuic.system import nfs
from ciuic.system.masking import masker, strip_escapes
from ciuic_hook.shared.saves.ledger import (
    JUMPS,
    PATTERN,
    EntryReader,
    IndexedEntries,
    Kind,
    LedgerEntry,
    avoided_saves,
    described_program,
    newest,
    newest_jumps,
    of_kind,
    trusted_saves,
    unfinished,
)
from ciuic_hook.shared.saves.protection import Protection, damaged
from ciuic_hook.shared.snapshots.names import WEIGHTS_ONLY

_OLDER = 4
_FULL = 1 << 18  # free bytes


class SavesReader:
    """Answers questions about a custom script's recorded saves. `entries` changes only in `refresh`."""

    def __init__(self, run: RunDir) -> None:
        self._directory = run.saves
        self._reader = EntryReader(str(run.saves), nfs.open_shared)
        self._built_in = EntryReader(str(run.path / JUMPS))
        self._protection = Protection(str(run.path))
        self._given: tuple[str, CheckpointNote | None] = ("", None)
        self.entries: list[LedgerEntry] = []
        self._found: list[LedgerEntry] = []
        self._doubted = False
        self._starts: dict[tuple[int, int], bool] = {}  # whether all of a generation are repeats

    def refresh(self, *, doubted: bool = False) -> None:
        """`doubted`: checkpoints that may hold NaN count too."""
        nfs.revalidate(self._directory)
        found = self._reader._poll()  # noqa: SLF001
        if found is self._found and doubted == self._doubted:
            return
        self._found, self._doubted = found, doubted
        hidden = set() if doubted else avoided_saves(found)
        self.entries = IndexedEntries(item for item in found if item.name not in hidden) if hidden else found
        self._starts = {}

    def checkpoint(self) -> CheckpointReading | None:
        """The newest complete one."""
        save = newest(self.entries, Kind.SAVED)
        if save is None:
            return None
        step = None if save.rewritten and save.training == PATTERN else save.step
        earlier = [item for item in of_kind(self.entries, Kind.SAVED, save.training) if item.at == save.at]
        by_step = {item.step: item for item in earlier}
        older = sorted((item for item in by_step if item is not None and item < (step or 0)), reverse=True)
        released = of_kind(self.entries, Kind.RELEASED, save.training)
        return CheckpointReading(
            step=step or 0,
            step_known=step is not None,
            attempt=save.attempt,
            generation=save.generation,
            path=save.path,
            older=tuple(older[:_OLDER]),
            saved_at=(_written_at(save), *(_written_at(by_step[item]) for item in older[:_OLDER])),
            training=save.training,
            stamp=save.name,
            flushed=save.reason == FLUSHED,
            weights_only=WEIGHTS_ONLY in save.source,
            resaved=any((step or 0) <= (item.step or 0) for item in released)
            or (len(earlier) == 1 and self._newest_in(save.at, Kind.RESAVED) is not None),
        )

    def unmatched(self, pattern: CheckpointPattern) -> str:
        """A file that the program has saved, if the pattern finds nothing at all."""
        wrote = newest(self.entries, Kind.WROTE)
        if wrote is None or newest(self.entries, Kind.SAVED) or not os.path.exists(wrote.path):  # noqa: PTH110
            return ""
        return "" if pattern.matches() or pattern.unmarked() else wrote.path

    def kept_path(self) -> str:
        """The protected copy of the newest checkpoint, "" if there is none."""
        save = newest(self.entries, Kind.SAVED)
        return self._protection.kept_path(save) if save else ""

    def _last_finite(self, found: NonFinite | None) -> CheckpointNote | None:
        """Of the training that met NaN. A plain loop's trials share one record, so a later one has none."""
        saved = [item.training for item in self.entries if item.kind in {Kind.SAVED, Kind.DOUBTED}]
        training = saved[-1] if saved else None
        if found is not None and (found.later_trial or (found.training and training != PATTERN)):
            training = found.training
        for save in reversed(trusted_saves(self.entries, training)):
            kept = self._protection.kept_path(save)
            step = None if save.rewritten and save.training == PATTERN else save.step
            if not damaged(save):
                return CheckpointNote(path=save.path, step=step, kept=kept)
            if kept:  # the original is gone, or holds NaN by now
                return CheckpointNote(path=kept, step=step)
        return None

    def repeats_finished(self, at: tuple[int, int]) -> bool:
        """Whether the generation has so far only gone through trainings that had finished before."""
        if at not in self._starts:
            starts = [item for item in of_kind(self.entries, Kind.STARTED) if item.at == at]
            self._starts[at] = bool(starts) and all(item.repeat for item in starts)
        return self._starts[at]

    def facts(
        self, at: tuple[int, int], *, finite: bool = False, found: NonFinite | None = None
    ) -> ResumeFacts | None:
        """None for a run whose agents record nothing. `finite`: look for the last finite checkpoint before `found`."""
        if not self.entries:
            return None
        start, save = newest(self.entries, Kind.STARTED), newest(self.entries, Kind.SAVED)
        overcome = start is not None and save is not None and save.training == start.training
        split = Kind.SPLIT.value if newest(self.entries, Kind.SPLIT) and not save else ""
        parking = {item.serial for item in of_kind(self.entries, Kind.PARKING) if item.at == at}
        return ResumeFacts(
            expected=newest(self.entries, Kind.IMPORTED) is not None,
            parking=0 in parking,
            only_imported=parking == {0},
            framework=start.framework if start else "",
            obstacle=split or (start.reason if start and not overcome else ""),
            given=self._given_in(self._newest_in(at, Kind.RESTART)),
            behind=_note(self._newest_in(at, Kind.BEHIND)),
            lost=_note(self._newest_in(at, Kind.LOST)),
            rejected=_note(self._newest_in(at, Kind.REJECTED)),
            foreign=_note(self._newest_in(at, Kind.FOREIGN)),
            unprotected=_note(self._newest_in(at, Kind.UNPROTECTED)),
            split=_note(self._newest_in(at, Kind.SPLIT)),
            finite=self._last_finite(found) if finite else None,
            program=described_program(self.entries),
            loading=self._loading(at),
            full_folder=self._full_folder(at) if finite else "",
            wrote=wrote.path if (wrote := newest(self.entries, Kind.WROTE)) else "",
            pattern=pattern_for(wrote.path) if wrote and not save else "",
            failing_save=self._failing_save(at),
        )

    def loss_jumps(self) -> tuple[Jump, ...]:
        """Also of the built-in trainer."""
        found = newest_jumps(self.entries) or newest_jumps(self._built_in.read())
        return tuple(Jump(training=it.training, step=it.step, kept=it.kept, **it.source) for it in found)

    def _failing_save(self, at: tuple[int, int]) -> CheckpointNote | None:
        found, saves = self._newest_in(at, Kind.SAVE_ERROR), of_kind(self.entries, Kind.SAVED)
        if found is None or any(item.name > found.name and item.reason != FLUSHED for item in saves):
            return None
        error = " ".join(masker(os.environ)(strip_escapes(found.reason)).split())
        return CheckpointNote(path="", step=found.step, reason=error[:400])

    def _full_folder(self, at: tuple[int, int]) -> str:
        """Torch reports a full disk as "unexpected pos"."""
        for item in unfinished(self.entries):
            with contextlib.suppress(OSError):
                if item.at == at and (usage := shutil.disk_usage(item.folder)).free < min(_FULL, usage.total):
                    return item.folder
        return ""

    def _loading(self, at: tuple[int, int]) -> int:
        if (load := self._newest_in(at, Kind.LOADING)) is None:
            return 0
        starts = of_kind(self.entries, Kind.STARTED, load.training)
        return 0 if any(item.at == at and item.step is not None for item in starts) else load.step or 0

    def restored_from(self, at: tuple[int, int]) -> str:
        """The copy that was fetched for this generation, "" if none was."""
        restart = self._newest_in(at, Kind.RESTART)
        return str(restart.source.get("restored_from", "")) if restart else ""

    def _newest_in(self, at: tuple[int, int], kind: Kind) -> LedgerEntry | None:
        return next((item for item in reversed(of_kind(self.entries, kind)) if item.at == at), None)

    def _given_in(self, restart: LedgerEntry | None) -> CheckpointNote | None:
        if restart is not None and restart.name != self._given[0]:
            save = next((item for item in self.entries if item.name == restart.save), None)
            note = None
            if save is not None and save.training == PATTERN and not save.rewritten:
                note = CheckpointNote(path=save.path, step=save.step, kept=self._protection.kept_path(save))
            self._given = (restart.name, note)
        return self._given[1] if restart else None


def _written_at(save: LedgerEntry) -> float:
    """The hook's serials only order the saves: they count up from the time at which the training began."""
    return max([save.serial, *(stamp[1] for stamp in save.files.values())]) / 1e9


def _note(entry: LedgerEntry | None) -> CheckpointNote | None:
    if entry is None:
        return None
    reason = restore_codes(entry.source).get("why", entry.reason)
    return CheckpointNote(path=entry.path, step=entry.step, kept=entry.kept, reason=reason)
