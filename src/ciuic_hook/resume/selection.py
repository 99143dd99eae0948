"""Which earlier training a start continues, and from which checkpoint. Rank 0 decides, and the others follow."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

from ciuic_hook.resume.claiming import SEARCH, claim
from ciuic_hook.resume.recognition import Identity, Match
from ciuic_hook.resume.run_context import RunContext, adopt_folder, stop
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.progress import default_store
from ciuic_hook.shared.saves.interrupted import complete_saves
from ciuic_hook.shared.saves.ledger import (
    FLUSHED,
    Kind,
    LedgerEntry,
    end_entry,
    entry_from,
    newest,
    of_kind,
    resume_point,
    unfinished,
)
from ciuic_hook.shared.saves.protection import damaged
from ciuic_hook.shared.training.agreement import Ranks
from ciuic_hook.shared.training.choice import Rules, Tier
from ciuic_hook.shared.training.retry import Retry

DECISION_S = 7200.0  # rank 0 may still be preparing data


@dataclass(frozen=True)
class ResumeDecision:
    """The same on all ranks. `start.path` is the checkpoint that the program itself names."""

    start: LedgerEntry
    retry: Retry
    match: Match = Match()  # noqa: RUF009 - immutable
    save: LedgerEntry | None = None  # to continue from, or the refusal
    own_save: LedgerEntry | None = None  # the newest that the program's own code has written
    suspects: Sequence[str] = ()  # flushed snapshots that this start passes over
    result: dict[str, Any] = field(default_factory=dict)  # the metrics with which it has finished before

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> ResumeDecision:
        found = {name: entry_from(values[name]) for name in ("start", "save", "own_save") if values[name]}
        return cls(**{**values, **found, "retry": Retry(*values["retry"]), "match": Match(*values["match"])})


def choose(
    job: RunContext,
    ranks: Ranks,
    start: LedgerEntry,
    requested: Callable[[], str | None],
    identify: Callable[[], Identity] | None = None,
) -> ResumeDecision:
    """On every rank. Ends the process if the training must not begin."""
    decision = None
    if ranks.decides:
        try:
            # Ranks that decide separately could disagree, since their data and seeds may differ.
            if identify and start.signature != SEARCH and (ranks.size == 1 or default_store()):
                identity = attempt("recognizing trainings", lambda: identify()._asdict())
                start = replace(start, identity=identity or {})
            decision = _decide(job, replace(start, launch=job.launch), requested, first=ranks.first)
        finally:
            ranks.publish("decision", None if decision is None else asdict(decision))
    elif received := ranks.receive("decision", DECISION_S):
        decision = ResumeDecision.from_json(received)
    if decision is None:
        raise RuntimeError("rank 0 could not choose a checkpoint")
    job.starts.append(decision.start)
    if decision.save is not None and decision.save.kind is not Kind.SAVED:
        stop(decision.save)
    if ranks.first:
        job.report(replace(decision.start, step=None))
        job.releaser.began(decision.start, job.entries())
    return decision


def _decide(
    job: RunContext, start: LedgerEntry, requested: Callable[[], str | None], *, first: bool
) -> ResumeDecision:
    attempt("finding unrecorded checkpoints", adopt_folder, job, start.folder)
    entries, retry = job.entries(), Retry.from_environment()
    if not first:  # it decides alone, and rank 0 may be ahead with its own claim
        entries = [item for item in entries if item.at < job.at] + job.starts
    match = claim(job, entries, start, first=first)
    if match.replaces or (match.tied and job.settings.protect and job.settings.automatic):
        return ResumeDecision(
            start, retry, match, job.objection(start, "replaced" if match.replaces else "ambiguous")
        )
    if not (training := match.training):
        start = replace(start, repeat=start.signature == SEARCH)  # no snapshots or resume record
        start = replace(start, training=start.name.removesuffix("-started"), path=requested() or "")
        return ResumeDecision(start, retry, match)
    end, again = end_entry(entries, training), newest(entries, Kind.RELEASED, training) is not None
    start = replace(
        start, training=training, repeat=end is not None, step=end.step if end else None, again=again
    )
    for item in complete_saves([item for item in entries if item.training == training]):
        job.saved(item)
        entries = [*entries, item]
    rules = Rules(finite_only=job.settings.stop_on_nan, newest_only=job.settings.protect and not end)
    rejected = {item.save for item in of_kind(entries, Kind.REJECTED, training)}
    saves = [item for item in of_kind(entries, Kind.SAVED, training) if item.name not in rejected]
    suspects = [it for it in saves if it.reason == FLUSHED and 0 < retry.suspect_step <= (it.step or 0)]
    saves = [item for item in saves if item not in suspects]
    save, wanted = resume_point(entries, saves, rules, partial(_usable, job, first=first))
    if save is None and wanted is not None and rules.newest_only:
        save = job.refusal(Kind.LOST, wanted)
    begun = [item.path for item in unfinished(entries) if item.training == training]
    for place in filter(os.path.exists, begun) if first and not job.settings.automatic else ():
        note(f"moved the incomplete {place} to {job.protection.set_aside(place)}")
    path = requested() or ""
    if path and (
        os.path.abspath(path) in {*begun, *(it.path for it in suspects)} or not os.path.exists(path)
    ):
        path = of_kind(entries, Kind.STARTED, training)[0].path  # it had found that one, or now expects one
    own = next((item for item in reversed(saves) if save and item.reason != FLUSHED), None)
    names = [item.name for item in suspects]
    return ResumeDecision(
        replace(start, path=path), retry, match, save, own, names, end.source if end else {}
    )


def _usable(job: RunContext, save: LedgerEntry, tier: Tier, *, first: bool) -> bool:
    present = "://" in save.path or os.path.exists(save.path)
    if tier is Tier.DISK:
        return present and not damaged(save)
    protected = job.settings.protect and bool(save.files)
    restored = protected and job.protection.restore(save, link=True, set_aside=first)
    return restored or (present and not damaged(save, exact=False))
