"""The work of one agent per generation: record and protect new checkpoints, and repair them before a restart."""

import filecmp
import os
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.agent.command.checkpoints.arguments import arguments_for
from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.checkpoints.pointers import repoint
from ciuic.agent.command.checkpoints.recall import ScriptReplicaRestore
from ciuic.agent.command.checkpoints.scanner import (
    Candidate,
    PatternScanner,
    _digest,
    _files,
    is_complete,
    was_interrupted,
)
from ciuic.agent.command.checkpoints.trust import REMEMBERED, Finiteness, Trust
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.marker import MarkedPattern, point_to
from ciuic.formats.checkpoints.pattern import CheckpointPattern, Match
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.messages import Message, with_codes
from ciuic_hook.shared.programs import OBSERVED
from ciuic_hook.shared.saves.access import access_of
from ciuic_hook.shared.saves.interrupted import complete_saves
from ciuic_hook.shared.saves.ledger import (
    BEFORE_JUMP,
    PATTERN,
    Kind,
    LedgerEntry,
    avoided_saves,
    described_program,
    doubt_entry,
    end_entry,
    is_resumed,
    newest,
    newest_jumps,
    of_kind,
    resume_point,
    trusted_saves,
    unconfirmed_saves,
    unfinished,
    written_folders,
)
from ciuic_hook.shared.saves.moved import Moved
from ciuic_hook.shared.saves.protection import (
    Protection,
    damaged,
    is_stand_in,
    last_change,
    main_path,
    remove,
    size_of,
    stamp,
    stamps,
)
from ciuic_hook.shared.saves.releasing import Releaser
from ciuic_hook.shared.saves.space import free_space
from ciuic_hook.shared.snapshots.names import RECORD
from ciuic_hook.shared.training.choice import Rules, Tier

_LATE_WRITE_NS = 2 * 10**9  # ranks on other nodes end a moment after the first node's
_SAVING_S = 5.0
_RAPID_S, _ROOMY = 0.5, 16  # saves that follow faster can fill a disk with room for fewer between two scans
_MEASURING = 0.02  # the share of the time that is spent on the free space
_DIGESTS = "digests"  # in a save's source: of this checkpoint and the earlier ones that exist, by path


class CheckpointProtector:
    """Records, protects and restores a script's checkpoints. Any method may block for as long as a copy takes."""

    def __init__(
        self,
        run: RunDir,
        at: tuple[int, int],
        config: RunConfig,
        tell: Callable[[str], None],
        finiteness: Callable[[], Finiteness] = Finiteness,
    ) -> None:
        self._run, self._at, self._config, self._tell = run, at, config, tell
        self._finiteness, self._avoids_nan = finiteness, not alerts_only(config)
        self._settings = settings = config.checkpoint
        self._ledger = Ledger(run)
        self._protection = Protection(str(run.path))
        self._releaser = Releaser(self._protection, self._ledger._write)  # noqa: SLF001
        self._released: set[str] = set()
        self._followed: list[LedgerEntry] = []
        self._scanner: PatternScanner | None = None
        if settings.foreign_glob:
            base = Path(config.job.workdir or run.path)
            pattern = CheckpointPattern(settings.foreign_glob, settings.foreign_step, base, run.path)
            self._scanner = PatternScanner(pattern)
        self._skipped: dict[str, str] = {}  # the digests of checkpoints without an entry, for the next entry
        self._tried = ""  # the newest save whose protection was tried
        self._failing = self._started = False
        self._moved: Moved | None = None
        self._measure_at = 0.0
        self.saving = False  # the last scan found a match that has just changed and is not complete
        self._restart: LedgerEntry | None = None  # the save that this generation was given
        self._trust = Trust()
        self._finite: LedgerEntry | None = None  # the newest protected match that is known to be finite
        self._first_doubted: LedgerEntry | None = None  # the best there is, while there is no such match

    @property
    def has_checkpoints(self) -> bool:
        """Whether the job may have written any that `prepare` would touch."""
        self._discover()
        return self._scanner is not None or any(item.training for item in self._ledger.read())

    def prepare(self, at: tuple[int, int]) -> bool:
        """While no process of the job runs: make the newest checkpoint whole. Whether the job may start."""
        self._ledger.adopt(self._config)
        self._discover()
        self._tidy(at)
        self._record_baseline()
        if (foreign := self._written_by_others()) and self._has_started():
            self._at = at
            self._add(Kind.FOREIGN, path=foreign)
            return False
        known = _fell_behind(self._ledger.read())
        self._scan(ended=True)
        self._at = self._protection.at = at
        self._failing = False
        return self._accept_edit() and self._choose(known)

    def _choose(self, known: LedgerEntry | None) -> bool:
        """`known`: the start that was already known to have fallen behind."""
        recall = ScriptReplicaRestore(self._run, self._config, self._protection, self._tell)
        recall.take_over()
        entries = self._ledger.read()
        behind = _fell_behind(entries)
        if behind is not None and (known is None or behind.attempt == self._at[0]):  # the user was not told
            self._add(Kind.BEHIND, path=behind.path, step=behind.step, kept=behind.kept, reason=behind.reason)
            return False
        saves = of_kind(entries, Kind.SAVED)
        avoided = avoided_saves(entries) if self._avoids_nan else set()
        doubted, protect = [item for item in saves if item.name in avoided], self._settings.protect
        rules = Rules(finite_only=self._avoids_nan, newest_only=protect and not doubted)
        save, wanted = resume_point(entries, saves, rules, self._usable)
        if wanted is not None:
            save = recall.replace_lost(wanted, save)
        if why := recall.refusal or (save and arguments_for(save, self._run, self._config)[1]):
            self._add(Kind.LOST, path=wanted.path if wanted else "", source=with_codes({"why": why}))
            return False
        if wanted is None:
            save, _ = resume_point(entries, of_kind(entries, Kind.INHERITED), Rules(), self._usable)
        elif save is None and protect:
            self._add(Kind.LOST, path=wanted.path, step=wanted.step)
            return False
        if doubted:
            self._withdraw(doubted, entries, save)
        self._set_aside(self._interrupted(entries, save, recall.remains), save, "resume.set_aside")
        if save is not None and (protect or doubted or recall.restored_from):
            point_to(save)
        self._restart = save = save if wanted else None
        self._begin_trust(save)
        if save is not None:
            self._tried = ""
            self._protect(save, link=save.training != PATTERN or _has_own_name(save))
            if (job := self._config.job).script or job.setup or job.command[0].endswith("sh"):
                self._protection.keep_earlier(save)
            self._give_way(save)
        given = {"path": save.path, "save": save.name, "step": save.step} if save else {}
        source = {"restored_from": recall.restored_from} if recall.restored_from else {}
        self._add(Kind.RESTART, files=self._passed_over(save), source=source, **given)
        return True

    def separate(self) -> None:
        """After `prepare`: nobody warns us before this program overwrites a file, so links are not enough."""
        self._moved = self._find_moved()
        save = self._restart
        if save is not None and save.training == PATTERN and self._settings.protect:
            try:
                self._protection.separate(save)
            except OSError as error:
                self._unprotected(save, error)

    def watch(self, *, ended: bool = False) -> None:
        """Record and protect what is new."""
        with self._ledger.listed_once():
            self._discover()
            self._scan(ended=ended)
            self._release_removed()
            save = newest(entries := self._ledger.read(), Kind.SAVED)
        if self._moved is not None:
            self._moved.forget_replaced()
        if save is not None and save.training != PATTERN and not save.kept and not ended:
            self._protect(save, link=save.reason == FLUSHED)  # otherwise the hook could not link it
        if save is not None and not ended and (began := time.monotonic()) >= self._measure_at:
            if not (_fell_behind(entries) or any(it.at == self._at for it in unconfirmed_saves(entries))):
                self._give_way(save)
            self._measure_at = began + (time.monotonic() - began) / _MEASURING

    def leave(self) -> None:
        """The job's processes are gone, so whatever matches later is not theirs."""
        self.watch(ended=True)
        save, pattern = newest(self._ledger.read(), Kind.SAVED), self._scanner and self._scanner.pattern
        found = {str(it.path): stamp(str(it.path)) or [] for it in pattern.matches()} if pattern else {}
        whole = save.name if save and not damaged(save) else ""
        self._add(Kind.ENDED, path=pattern.text if pattern else "", files=found, save=whole)

    def clean_up(self) -> None:
        """The run is complete. The last checkpoint before NaN or before a jump of the loss stays."""
        entries = [*self._ledger.read(), *self._ledger._unrecorded(self._config)]  # noqa: SLF001
        trainings, but = {item.training for item in entries if item.training}, set()
        for training in trainings:
            saves, trusted = of_kind(entries, Kind.SAVED, training), trusted_saves(entries, training)
            in_doubt = self._finiteness().doubtful or saves[-1:] != trusted[-1:]
            usable = [*filter(None, [self._first_doubted]), *trusted] if in_doubt else []
            kept = [item.name for item in usable if self._protection.find(item)]
            but.update(kept[-1:])
            for save in filter(is_stand_in, saves) if end_entry(entries, training) and not in_doubt else ():
                remove(save.path)
        jumped = {item.training for item in newest_jumps(entries) if item.source["high"]}
        trainings |= {training + BEFORE_JUMP for training in trainings - jumped}
        self._protection.release_all(trainings, {item.folder for item in entries if item.folder}, but)
        self._ledger.adopt(self._config, completed=True)

    def put_back(self, *, completed: bool) -> None:
        """At the end of every job, since any may be the last."""
        moved = self._find_moved()
        moved.put_back(final=completed)
        for path in moved.remaining():
            self._tell(Message("resume.stays_aside", path=path))

    def _find_moved(self) -> Moved:
        folders = self._ledger._folders(self._config)  # noqa: SLF001
        return Moved(str(self._run.path), folders)

    # -- checkpoints that the pattern finds

    def _discover(self) -> None:
        """Without a pattern, take a known program's. ms-swift saves in a new folder at each start."""
        found = None if self._settings.foreign_glob else described_program(self._ledger.read())
        if found is not None and found.layout is not None:
            pattern = MarkedPattern(found.folder, found.layout, self._run.path)
            if self._scanner is None or self._scanner.pattern.text != pattern.text:
                self._scanner = PatternScanner(pattern)

    def _has_started(self) -> bool:
        """Whether the run has ever started its program. Until then, a new match is another run's."""
        self._started = self._started or self._at[1] > 1 or any(self._run.attempts.glob("*/go-g*.json"))
        return self._started

    def _record_baseline(self) -> None:
        """Before the run's first start: whatever matches is not its own."""
        if self._scanner is None or any(self._run.attempts.glob("*/go-g*.json")):
            return
        pattern = self._scanner.pattern
        paths = [str(item.path) for item in pattern.matches()]
        paths += [str(item.checkpoint) for item in pattern.unmarked()]
        self._add(Kind.BASELINE, path=pattern.text, files={path: stamp(path) or [] for path in paths})
        found = self._scanner.scan(time.monotonic())
        if found and found[-1].match.step is None and is_complete(found[-1], (), 0.0, ended=True):
            inherited = replace(self._save_of(found[-1]), kind=Kind.INHERITED)
            self._protect(inherited, link=False)
            self._ledger.add(inherited)

    def _written_by_others(self) -> str:
        """A match from the time between two jobs, which we would otherwise hand to the program as its own."""
        entries = self._ledger.read()
        ended = _last_end(entries)
        chooses = self._settings.resume_args and self._settings.protect and not _hook_resumes(entries)
        if self._scanner is None or ended is None or ended.path != self._scanner.pattern.text or not chooses:
            return ""
        for match in self._scanner.pattern.matches():
            found = stamp(str(match.path))
            if (
                found
                and found != ended.files.get(str(match.path))
                and found[1] > ended.serial + _LATE_WRITE_NS
                and not _same_content(match, newest(entries, Kind.SAVED))
            ):
                return str(match.checkpoint)
        return ""

    def _passed_over(self, save: LedgerEntry | None) -> dict[str, list[int]]:
        """Matches that are newer than `save` and count only once they are written again."""
        if self._scanner is None or _hook_resumes(entries := self._ledger.read()):
            return {}
        later = [
            item.match for item in PatternScanner(self._scanner.pattern).scan(0.0) if not _is_old(item, save)
        ]
        paths = [item.path for item in later if save or self._is_own(item.path, entries)]
        return {str(path): last_change(str(path)) for path in paths}

    def _is_own(self, path: Path, entries: list[LedgerEntry]) -> bool:
        assert self._scanner is not None
        baseline, found = newest(entries, Kind.BASELINE), stamp(str(path))
        if baseline is not None and baseline.path == self._scanner.pattern.text:
            return baseline.files.get(str(path)) != found and self._has_started()
        starts = [item.stat().st_mtime_ns for item in self._run.attempts.glob("*/go-g*.json")]
        return found is not None and bool(starts) and found[1] >= min(starts)  # the pattern was set later

    def _scan(self, *, ended: bool) -> None:
        self.saving = False
        for save in complete_saves(self._ledger.read()) if ended else ():
            self._ledger.add(save)
        if self._scanner is None:
            return
        entries, now = self._ledger.read(), time.monotonic()
        previous = newest(entries, Kind.SAVED)
        if _hook_resumes(entries) or _fell_behind(entries):
            return
        complete, found = [], self._scanner.scan(now, previous.path if previous else "")
        found = [item for item in found if not _is_passed_over(item.match.path, entries)]
        # A program that starts over may write the same bytes again, but one checkpoint at a time.
        alone = (
            _unsaved_since_restart(entries, previous)
            and sum(not _is_older(item, previous) for item in found) == 1
        )
        is_old = _is_older if alone else _is_old
        for candidate in found:
            if not self._is_own(candidate.match.path, entries) or is_old(candidate, previous):
                candidate.settled = True
                if candidate.marker and previous is None and not newest(entries, Kind.INHERITED):
                    self._ledger.add(replace(self._save_of(candidate), kind=Kind.INHERITED))
            elif is_complete(candidate, of_kind(entries, Kind.SAVED), now - candidate.since, ended=ended):
                complete.append(candidate)
            else:
                self.saving |= now - candidate.since < _SAVING_S
        rapid = bool(complete) and not ended and now - found[-1].since < _RAPID_S and _is_tight(complete[-1])
        complete, self.saving = ([], True) if rapid else (complete, self.saving)
        complete.sort(key=lambda item: not _same_content(item.match, previous))
        if self._record_all(complete, entries, copy=not ended):
            self._review()
            self._protect_finite(ended=ended)

    def _record_all(self, complete: list[Candidate], entries: list[LedgerEntry], *, copy: bool) -> bool:
        """As `_record`. Of a backlog, most checkpoints get no entry: the newer ones would displace it at once."""
        for index, candidate in enumerate(complete):
            candidate.settled = True
            previous = newest(entries, Kind.SAVED, PATTERN)
            old = 0 < index < len(complete) - REMEMBERED - 1
            if old and previous and self._is_superseded(previous, candidate, complete[index + 1]):
                self._skipped[str(candidate.match.checkpoint)] = _digest(candidate.match)
            elif self._record(candidate, entries, protect=candidate is complete[-1], copy=copy):
                entries = self._ledger.read()
            else:
                return False
        return True

    def _is_superseded(self, previous: LedgerEntry, candidate: Candidate, successor: Candidate) -> bool:
        """False if it shows that the program reuses names, or may be the last one that is known to be finite."""
        steps = [previous.step or 0, candidate.match.step or 0, successor.match.step or 0]
        finite, successor_finite = (
            self._finiteness().confirms(replace(previous, step=item.match.step, files=item.files), item.since)
            for item in (candidate, successor)
        )
        return (previous.rewritten or steps == sorted(steps)) and (successor_finite or not finite)

    def _record(self, candidate: Candidate, entries: list[LedgerEntry], *, protect: bool, copy: bool) -> bool:
        """False if the program has started over. Without `copy`, that is left to the next start."""
        save, saves = self._save_of(candidate), of_kind(entries, Kind.SAVED, PATTERN)
        if saves:
            previous = saves[-1]
            first = _unsaved_since_restart(entries, previous)
            lower = save.step is not None and previous.step is not None and save.step < previous.step
            if first and lower and not previous.rewritten and self._settings.protect:
                kept = self._protection.kept_path(previous)
                self._add(Kind.BEHIND, path=previous.path, step=previous.step, kept=kept)
                return False
            changed = any(save.files.get(name, value) != value for name, value in previous.files.items())
            again = save.path == previous.path and changed and not _same_content(candidate.match, previous)
            save = replace(save, rewritten=previous.rewritten or (not first and (lower or again)))
        if _has_own_name(save):
            known = (saves[-1].source.get(_DIGESTS, {}) if saves else {}) | self._skipped
            digests = {path: value for path, value in known.items() if not protect or os.path.lexists(path)}
            save = replace(save, source={_DIGESTS: digests | {save.path: _digest(candidate.match)}})
        link = _may_link(save, saves)
        if protect and (link or copy) and self._protect(save, link=link, release=False) is None:
            return True  # overwritten meanwhile; the next scan finds its successor
        self._trust.add(save, candidate.since, self._finiteness())
        self._review()  # first, so that it never counts as trusted in between
        self._ledger.add(save)
        self._skipped = {}
        if protect:
            self._protect_finite(ended=not copy)
        self._release_before(save)
        if protect and copy:
            self._give_way(save)
        return True

    def _save_of(self, candidate: Candidate) -> LedgerEntry:
        path = candidate.match.checkpoint
        facts: dict[str, Any] = {"folder": str(path.parent), "path": str(path), "step": candidate.match.step}
        facts["signature"] = candidate.marker  # it goes with a replica, whose marker must be written again
        facts["access"] = access_of(str(path.parent), candidate.files)
        return self._entry(Kind.SAVED, training=PATTERN, framework=PATTERN, files=candidate.files, **facts)

    # -- NaN

    def _begin_trust(self, save: LedgerEntry | None) -> None:
        """While an earlier match is still protected, nothing has shown that `save` is finite."""
        trusted = trusted_saves(self._ledger.read(), PATTERN)
        earlier = [item for item in trusted if save and item.name < save.name and self._protection.find(item)]
        self._finite = earlier[-1] if earlier else save if save in trusted else None
        self._trust, self._first_doubted = Trust(self._finite, save if earlier else None), None

    def _review(self) -> None:
        """Record which matches may hold NaN."""
        doubted, cleared = self._trust.review(self._finiteness())
        for save in cleared:
            self._ledger._remove(doubt_entry(save))  # noqa: SLF001
        for save in doubted:
            self._ledger.add(doubt_entry(save))
        if doubted and self._finite is not None:
            self._ledger.add(self._finite)  # later entries may have displaced it
        if self._first_doubted is None:
            self._first_doubted = next(filter(self._protection.find, doubted), None)

    def _protect_finite(self, *, ended: bool) -> None:
        """Move the protection on to the newest match that is known to be finite."""
        finite = self._trust.finite
        if finite is None or finite is self._finite:
            return
        saves = of_kind(self._ledger.read(), Kind.SAVED, PATTERN)
        if not ended or self._finiteness().doubtful:
            self._protect(finite, link=_may_link(finite, saves), release=False)
        if self._protection.find(finite):
            self._finite = finite
            self._ledger.add(finite)
            self._release_before(saves[-1] if saves else finite)

    def _withdraw(
        self, doubted: list[LedgerEntry], entries: list[LedgerEntry], save: LedgerEntry | None
    ) -> None:
        """Hide what may hold NaN from a program that looks for its newest checkpoint by itself."""
        paths = [Path(item.folder, Path(name).parts[0]) for item in doubted for name in item.files]
        if self._scanner is not None and not _hook_resumes(entries):  # only the newest have entries
            later = (
                item.match
                for item in PatternScanner(self._scanner.pattern).scan(0.0)
                if not _is_old(item, save)
            )
            paths += [item.checkpoint for item in later if self._is_own(item.path, entries)]
        if self._chooses(entries) or doubted[-1].training in OBSERVED:
            self._set_aside(paths, save, "numerics.set_aside")
        others = {item.name for item in entries} - {item.name for item in doubted}
        for item in doubted:
            self._ledger._remove(item)  # noqa: SLF001
            self._protection.release(item.training, [item.folder], others)

    # -- protection

    def _protect(self, save: LedgerEntry, *, link: bool, release: bool = True) -> bool | None:
        """Whether the checkpoint is kept; None if it is not there any more."""
        if not self._settings.protect or save.name == self._tried or not os.path.isdir(save.folder):  # noqa: PTH112
            return False
        self._tried = save.name
        if self._protection.find(save):
            self._failing = False
            return True
        for linking in (True, False) if link else (False,):
            try:
                self._protection.check_room(save)
                self._protection.keep(save, link=linking)
            except OSError as error:
                if damaged(save):
                    return None
                if not linking:
                    self._unprotected(save, error)
            else:
                self._failing = False
                if release:
                    self._release_before(save)
                return True
        return False

    def _give_way(self, save: LedgerEntry) -> None:
        """The last finite checkpoint stays while a restart from it may follow."""
        doubtful = self._avoids_nan and self._finiteness().doubtful
        self._protection.give_way(save, [self._finite.name] if doubtful and self._finite else ())

    def _release_before(self, save: LedgerEntry) -> None:
        """Without steps nothing shows that a restart has resumed, so the checkpoint that it was given stays."""
        entries = self._ledger.read()
        if not self._protection.find(save) or (newest(entries, Kind.SAVED) or save).name > save.name:
            return
        given = [item.save for item in of_kind(entries, Kind.RESTART) if item.save and item.step is None]
        declared = self._settings.resume == "self" or self._settings.resume_args
        kept = [save.name, *given[-1:], *([] if declared else given[:1])]
        kept += [
            item.name
            for item in (self._finite or self._first_doubted, *trusted_saves(entries, save.training)[-1:])
            if item
        ]
        self._protection.release(save.training, {save.folder, *written_folders(entries, save.training)}, kept)

    def _release_removed(self) -> None:
        """The hook does it while a training is unfinished: torchrun may restart that, and the script clear its folder."""
        entries = self._ledger.read()
        for release in of_kind(entries, Kind.RELEASED) if entries is not self._followed else ():
            if release.name not in self._released:  # the hook may have been killed, or not see our copy
                self._protection.release(release.training, [release.folder], until=release.name)
                self._released.add(release.name)
        self._followed, start = entries, newest(entries, Kind.STARTED)
        end = newest(entries, Kind.FINISHED, start.training) if start else None
        if start and end and end.name > start.name:
            self._releaser.follow(entries, self._at, but=start.training)  # a failure may still follow it
            self._releaser.sweep()

    def _unprotected(self, save: LedgerEntry, error: OSError) -> None:
        if not self._failing:
            self._failing = True
            self._tell(Message("resume.unprotected", path=save.path, error=str(error)))
            self._add(Kind.UNPROTECTED, path=save.path, step=save.step, reason=str(error))

    # -- before a restart

    def _tidy(self, at: tuple[int, int]) -> None:
        self._find_moved().move_again()
        folders = {item.folder for item in self._ledger.read() if item.folder}
        self._protection.tighten({str(self._run.path), *folders})
        if at[0] == self._at[0]:  # what vanished between two jobs, the program has not removed
            self._release_removed()

    def _accept_edit(self) -> bool:
        """A change between two jobs may be the user's, so it is not repaired. False until the user has confirmed it."""
        entries = self._ledger.read()
        save, ended, told = newest(entries, Kind.SAVED), _last_end(entries), newest(entries, Kind.LOST)
        if not (save and ended and ended.save == save.name and (names := damaged(save))):
            return True
        top, place = main_path(save), self._protection.find(save)
        differs = damaged(save, exact=False) or (place and filecmp.cmpfiles(save.folder, place, names)[1])
        if not (differs and (found := stamps(save.folder, [top]))):
            return True
        found |= stamps(save.folder, [str(Path(save.folder, name)) for name in save.files])
        if self._settings.protect and not (told and told.files == found and told.attempt < self._at[0]):
            why = Message("resume.edited", path=top, run=self._run.run_id)
            self._add(Kind.LOST, path=save.path, files=found, source=with_codes({"why": why}))
            return False
        source = {key: value for key, value in save.source.items() if key != RECORD}  # of the former state
        self._ledger.add(
            replace(save, serial=save.serial + 1, files=found, kept="", reason="", source=source)
        )
        return True

    def _usable(self, save: LedgerEntry, tier: Tier) -> bool:
        if tier is Tier.DISK:
            return not damaged(save)
        visible = save.training == PATTERN or Path(save.folder).parent.is_dir()
        if self._settings.protect and visible and self._restore(save):
            self._tell(Message("resume.restored", path=save.path))
            return True
        if save.training == PATTERN:
            return False
        # The hook checks Trainer's and Lightning's itself; the path may exist in a container only.
        return (
            save.training not in OBSERVED or not Path(save.folder).is_dir() or not damaged(save, exact=False)
        )

    def _restore(self, save: LedgerEntry) -> bool:
        for link in (False, True) if save.training == PATTERN else (True,):  # a copy may find no room
            try:
                return self._protection.restore(save, link=link)
            except OSError as error:
                self._unprotected(save, error)
        return False

    def _chooses(self, entries: list[LedgerEntry]) -> bool:
        """Whether the program looks for its newest checkpoint by itself. Otherwise nothing needs to be moved."""
        if self._settings.resume == "self":
            return True
        if _hook_resumes(entries):  # its last start may have failed on reading one before the hook's resume
            start, restart = newest(entries, Kind.STARTED), newest(entries, Kind.RESTART)
            return bool(start and restart and start.at < restart.at)
        return not any("{checkpoint}" in word or "{step}" in word for word in self._settings.resume_args)

    def _interrupted(
        self, entries: list[LedgerEntry], save: LedgerEntry | None, remains: list[Path]
    ) -> list[Path]:
        """The saves that are proven half-written and in the way. Accelerate refuses to save into one."""
        chooses, scanner = self._chooses(entries), self._scanner
        paths = [Path(item.path) for item in unfinished(entries) if chooses or item.training in OBSERVED]
        paths += remains if chooses else []
        if scanner is None or _hook_resumes(entries) or not chooses:
            return paths
        step = save.step if save and save.step is not None else -1
        baseline = newest(entries, Kind.BASELINE)
        found = [
            item
            for item in scanner.scan(time.monotonic())
            if self._is_own(item.match.path, entries)
            and not _is_old(item, save)
            and not is_complete(item, [save] if save else [], 0.0, ended=True)
        ]
        found += [
            Candidate(match=item, files=_files(item), since=0.0)
            for item in scanner.pattern.unmarked()
            if item.step is not None
            and self._is_own(item.checkpoint, entries)
            and not (baseline and str(item.checkpoint) in baseline.files)
        ]
        ahead = (item for item in found if item.match.step is None or item.match.step > step)
        return paths + [item.match.checkpoint for item in ahead if was_interrupted(item, save)]

    def _set_aside(self, paths: list[Path], save: LedgerEntry | None, code: str) -> None:
        whole = {Path(save.folder, name) for name in save.files} if save else set()
        for path in dict.fromkeys(paths):
            if path.exists() and not any(file.is_relative_to(path) for file in whole):
                place = self._protection.set_aside(str(path), size_of(save) if save else 0)
                self._tell(Message(code, path=str(path), place=place))
                if save is None or save.training == PATTERN:  # DeepSpeed's `latest` has been restored
                    repoint(path, save, self._protection)

    def _entry(self, kind: Kind, **facts: Any) -> LedgerEntry:
        serial = max([time.time_ns(), *(it.serial + 1 for it in self._ledger.read()[-1:])])  # clocks go back
        return LedgerEntry(kind=kind, attempt=self._at[0], generation=self._at[1], serial=serial, **facts)

    def _add(self, kind: Kind, **facts: Any) -> None:
        self._ledger.add(self._entry(kind, **facts))


def _has_own_name(save: LedgerEntry) -> bool:
    """Whether the program's next save will go to other files."""
    return save.step is not None and not save.rewritten


def _may_link(save: LedgerEntry, saves: list[LedgerEntry]) -> bool:
    """The first is copied: only a second name shows that the program does not write in place."""
    return _has_own_name(save) and any(item.path != save.path for item in saves)


def _is_tight(candidate: Candidate) -> bool:
    return free_space(str(candidate.match.checkpoint.parent)) < _ROOMY * candidate.size


def _is_passed_over(path: Path, entries: list[LedgerEntry]) -> bool:
    known = restart.files.get(str(path)) if (restart := newest(entries, Kind.RESTART)) else None
    return bool(known) and known == last_change(str(path))


def _hook_resumes(entries: list[LedgerEntry]) -> bool:
    start = newest(entries, Kind.STARTED)
    return start is not None and is_resumed(start.framework) and not start.reason


def _last_end(entries: list[LedgerEntry]) -> LedgerEntry | None:
    """None once another start has been prepared."""
    return newest([item for item in entries if item.kind in {Kind.ENDED, Kind.RESTART}][-1:], Kind.ENDED)


def _fell_behind(entries: list[LedgerEntry]) -> LedgerEntry | None:
    """If the last start did, what it has written does not count."""
    behind, restart = newest(entries, Kind.BEHIND), newest(entries, Kind.RESTART)
    return None if behind and restart and restart.name > behind.name else behind


def _unsaved_since_restart(entries: list[LedgerEntry], previous: LedgerEntry | None) -> bool:
    restart = newest(entries, Kind.RESTART)
    return restart is not None and previous is not None and restart.save == previous.name


def _is_older(candidate: Candidate, previous: LedgerEntry | None) -> bool:
    """By the times of its files."""
    if previous is None:
        return False
    written = max((changed for _, changed in previous.files.values()), default=0)
    same = candidate.files == previous.files and str(candidate.match.checkpoint) == previous.path
    return same or candidate.order < (written, previous.step or 0)


def _is_old(candidate: Candidate, previous: LedgerEntry | None) -> bool:
    """By its times or its content. The newest save is recorded again when its times have changed."""
    earlier = previous is not None and str(candidate.match.checkpoint) != previous.path
    return _is_older(candidate, previous) or (earlier and _same_content(candidate.match, previous))


def _same_content(match: Match, newest_save: LedgerEntry | None) -> bool:
    """Whether only its times have changed since it was recorded.

    An NFS 4.2 server gives files the current time when it restarts or loses the node that wrote them.
    """
    known = newest_save.source.get(_DIGESTS, {}).get(str(match.checkpoint)) if newest_save else None
    return bool(known) and known == _digest(match)
