"""Claims an earlier training for a start, and keeps the checkpoints of unfinished ones that it could overwrite."""

from __future__ import annotations

import os
from dataclasses import asdict, replace

from ciuic_hook.resume.matching import recognize
from ciuic_hook.resume.recognition import Earlier, Identity, Match, differences
from ciuic_hook.resume.run_context import RunContext
from ciuic_hook.shared.log import note
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, end_entry, newest, of_kind
from ciuic_hook.shared.saves.protection import UNFINISHED, damaged
from ciuic_hook.shared.saves.releasing import ended
from ciuic_hook.shared.verification.result import PROGRESS, Check

SEARCH = "search"  # the signature of a fit that only looks for a setting


def claim(job: RunContext, entries: list[LedgerEntry], start: LedgerEntry, *, first: bool) -> Match:
    """`first`: this is rank 0."""
    starts = {it.training: it for it in of_kind(entries, Kind.STARTED) if it.framework == start.framework}
    starts = {name: item for name, item in sorted(starts.items()) if item.signature != SEARCH}
    claimed = {name for name, item in starts.items() if (item.at, item.launch) == (start.at, start.launch)}
    if len(claimed) == len(starts):
        return Match()
    over = {item.training for item in ended(entries)} | {name for name in starts if _is_done(entries, name)}
    # A start that has stopped before its first step has not changed the training.
    trained = {
        it.training: it for it in of_kind(entries, Kind.STARTED) if it.step is not None and it.identity
    }
    known = {
        name: _identity(trained.get(name, item))
        for name, item in starts.items()
        if item.identity and start.identity
    }
    earlier = Earlier(known, claimed & known.keys(), over)
    new = _identity(start)
    found = earlier.match(new._replace(setting=_setting_at_stop(entries, start) or new.setting))
    if not found.training:
        old = {name for name, item in starts.items() if not item.identity}
        found = _by_order(
            job, entries, start, starts.keys() - known.keys() if start.signature != SEARCH else old
        )
    if not found.training and job.settings.guards_progress and (name := earlier.replaced(new)):
        _announce(job, starts[name], start, begins=False)
        return Match(replaces=name)
    waiting = sorted(starts.keys() - claimed - over)
    if first and found.training and not found.tied:
        _put_back(job, of_kind(entries, Kind.SAVED, found.training))
    elif first and waiting and not found.training and start.signature != SEARCH:
        last = starts[waiting[-1]]
        if last.training in known:
            _announce(job, last, start)
        for name in waiting if job.settings.protect else ():
            _hold(job, of_kind(entries, Kind.SAVED, name), start.folder)
    return found


def _setting_at_stop(entries: list[LedgerEntry], start: LedgerEntry) -> str:
    """A resume after a stop before a new training asks for that one. It is no sign of a changed argument."""
    stop = newest(entries, Kind.LOST)
    if stop is None or stop.reason != "replaced":
        return ""
    since = any(stop.at < item.at < start.at for item in of_kind(entries, Kind.STARTED))
    return "" if since else str(stop.identity.get("setting", ""))


def _announce(job: RunContext, earlier: LedgerEntry, start: LedgerEntry, *, begins: bool = True) -> None:
    """If it was meant to be the same training, its user must learn that it starts over."""
    parts = sorted(item.strip("<>") for item in differences(_identity(earlier), _identity(start)))
    note(f"this is a new training: the earlier one in {earlier.folder} differs in {', '.join(parts)}")
    if "folder" not in parts and not job.starts and begins:
        check = Check(0, changed=(*(it for it in parts if it not in {"path", "samples"}),), lost=(PROGRESS,))
        job.report(job.entry(Kind.CHECKED, training=earlier.training, source=asdict(check)))


def _identity(start: LedgerEntry) -> Identity:
    return Identity(**{name: item for name, item in start.identity.items() if name in Identity._fields})


def _is_done(entries: list[LedgerEntry], training: str) -> bool:
    """A loop is, once it has done its steps, unless it has gone on to save again."""
    save, left = newest(entries, Kind.SAVED, training), of_kind(entries, Kind.LEFT, training)
    if save is None:
        return newest(entries, Kind.FINISHED, training) is not None
    return bool(
        end_entry(entries, training) or (save.framework == "loop" and left and left[0].name > save.name)
    )


def _by_order(job: RunContext, entries: list[LedgerEntry], start: LedgerEntry, trainings: set[str]) -> Match:
    """For entries without an identity. Earlier releases recorded a search as a training."""
    if start.signature == SEARCH:
        trainings = {name for name in trainings if not newest(entries, Kind.SAVED, name)}
    training, usable = recognize([item for item in entries if item.training in trainings], start)
    if training and (not usable or start.signature == SEARCH):  # so that the next one is not taken for it
        earlier = of_kind(entries, Kind.STARTED, training)[0]
        earlier = replace(earlier, attempt=start.attempt, generation=start.generation, launch=start.launch)
        job.report(replace(earlier, serial=start.serial - 1, repeat=True))
        return Match()
    return Match(training)


def _held(save: LedgerEntry) -> LedgerEntry:
    """Under this name, a copy outlives the run."""
    return replace(save, training=UNFINISHED + save.training)


def _hold(job: RunContext, saves: list[LedgerEntry], folder: str) -> None:
    """The originals stay, as the program may load them itself."""
    for save in saves:
        exposed = save.files and f"{save.folder}/".startswith(f"{folder}/") and os.path.isdir(save.folder)
        source = job.protection.find(save)
        if exposed and (source or not damaged(save)) and not job.protection.find(_held(save)):
            try:
                job.protection.keep(_held(save), link=True, source=source)
            except OSError:
                job.protection.keep(_held(save), link=False, source=source)
            note(f"{save.path} of an unfinished training is kept at {job.protection.kept_path(_held(save))}")


def _put_back(job: RunContext, saves: list[LedgerEntry]) -> None:
    held = [item for item in map(_held, saves) if job.protection.find(item)]
    for save in held:
        try:
            job.protection.restore(save, link=True)
        except OSError:  # noqa: PERF203
            job.protection.restore(save, link=False)
    if held:
        job.protection.release(held[0].training, {item.folder for item in held})
