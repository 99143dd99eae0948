"""Whether a custom script's numbers are finite, from the hook's reports or else from its losses. Pure."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import product

from ciuic.agent.command.checkpoints.trust import Finiteness
from ciuic.config import RunConfig
from ciuic.formats.protocol.non_finite import AT_THE_END, LOSS, NORM, WEIGHTS, NonFinite
from ciuic_hook.shared.record import RankRecord
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, described_program, is_resumed, newest

_LASTING_STEPS = 100  # no series of masked batches or overflows is this long
_AT_ONCE_S = 2.0


def can_go_back(entries: list[LedgerEntry], config: RunConfig) -> bool:
    """Whether the program is known to have a resume method."""
    start, program = newest(entries, Kind.STARTED), described_program(entries)
    return bool(
        config.checkpoint.resume == "self"
        or (program and program.resumes)
        or (start and is_resumed(start.framework) and not start.reason)
        or (config.checkpoint.resume_args and newest(entries, Kind.SAVED) and not (start and start.reason))
    )


class NumericsTracker:
    """Tracks NaN in one generation on one node. While the hook checks weights (`watched`), losses only warn."""

    def __init__(self) -> None:
        self.watched = False
        self._hooked: NonFinite | None = None
        self._diverged: dict[int, RankRecord] = {}  # by rank: the last process to end with NaN
        self._records: Sequence[RankRecord] = ()
        self._checks = Finiteness()
        self._seen: NonFinite | None = None  # in the losses
        self._finite_at: float | None = None
        self._finite_step = 0
        self._has_source = False  # a known format or the program itself gives the loss
        self._guessed = False  # the newest loss may belong to a summary, not to a training
        self._reports = 0  # they stand in for steps where those are unknown
        self._loss: tuple[float, int] | None = None  # the last finite one, and where it first appeared
        self._previous = (0, 0.0)  # step and time of the report before
        self._gap = 0  # the most steps for which one loss has been shown
        self._bad_from = 0
        self._abandoned_at: float | None = None
        self._first_at, self._last_at = math.inf, 0.0  # of the reports

    def take_records(self, records: Sequence[RankRecord], *, ended: bool = False) -> None:
        """`ended`: the program has, whatever its records say."""
        self._records = records
        reports = [(record.rank, record.numerics) for record in self._with_abandoned(records, ended=ended)]
        self.watched = any(record.numerics for record in records) if records else self.watched
        if not reports:
            return
        found = [
            NonFinite.of({**report, "rank": rank, "checked": True})
            for rank, report in reports
            if "what" in report
        ]
        earlier = [replace(self._hooked, ongoing=False)] if self._hooked else []
        worst = max([*found, *earlier], key=lambda item: item.severity, default=None)
        self._hooked = worst and replace(worst, doubtful=worst.ongoing and worst.what == WEIGHTS)
        self._seen = self._seen and replace(self._seen, checked=True, doubtful=False)
        times = [report.get("finite_at", 0.0) for _, report in reports]
        shards = [
            item.numerics["finite_at"]
            for item in records
            if item.numerics.get("sharded") and item.exit_code != 0
        ]
        files = frozenset(tuple(file) for _, report in reports for file in report.get("files", ()))
        replaced = max(
            (report["replaced_at"] for _, report in reports if "replaced_at" in report), default=None
        )
        self._checks = Finiteness(
            finite_at=min(shards, default=max(times)), files=files, abandoned_at=replaced
        )

    def _with_abandoned(self, records: Sequence[RankRecord], *, ended: bool) -> list[RankRecord]:
        """Those with a report. A trial that ended in NaN is abandoned once another process has finite weights."""
        others = []
        for record in records:
            report, known = record.numerics, self._diverged.get(record.rank)
            over = ended or record.exit_code is not None
            if over and report.get("what") == WEIGHTS and report["ongoing"]:
                if known is None or known.numerics.get("found_at", 0.0) < report.get("found_at", 0.0):
                    self._diverged[record.rank] = record
            elif report:
                others.append(record)
        for record, known in product(others, list(self._diverged.values())):
            at, report = record.numerics.get("finite_at", 0.0), known.numerics
            follows = known.rank == record.rank or known.rank >= record.world_size
            if follows and report["ongoing"] and report.get("found_at", 0.0) < at:
                report = {**report, "ongoing": False, "abandoned": True, "replaced_at": at}
                self._diverged[known.rank] = replace(known, numerics=report)
        return [*others, *self._diverged.values()]

    def take(self, step: int, loss: float | None, norm: float | None, now: float, *, source: str) -> None:
        """One report, made after `now`. `step` 0: unknown.

        `source`: log, program, or in an unknown format counted (the line has a step or an epoch) or guess. Only log
        and counted are believed from the start: elsewhere NaN may stand for "no value".
        """
        if loss is not None and source in {"log", "program"}:
            self._has_source = True
        elif self._has_source:
            loss = None
        self._guessed = self._guessed if loss is None else source == "guess"
        self._reports += 1
        self._first_at, self._last_at = min(self._first_at, now), now
        place, seen = step or self._reports, self._seen
        finite = loss is not None and math.isfinite(loss)
        if finite and seen is not None and seen.doubtful and 0 < step < seen.step:  # the count starts over
            self._seen, self._abandoned_at = replace(seen, ongoing=False, doubtful=False, abandoned=True), now
        if loss is not None and not math.isfinite(loss):
            self._take_bad(LOSS, step, place, believed=source in {"log", "counted"} or self._loss is not None)
        elif norm is not None and not math.isfinite(norm):
            self._take_bad(NORM, step, place, believed=loss is not None)
        elif loss is not None or (self._seen is not None and self._seen.what == NORM):
            self.end_finding()
            if loss is not None:
                self._take_finite(loss, step, place, now, updated=norm is not None)

    def end_finding(self) -> None:
        """The losses are finite again, or no longer read."""
        self._seen = self._seen and replace(self._seen, ongoing=False, doubtful=False)

    def _take_bad(self, what: str, step: int, place: int, *, believed: bool) -> None:
        seen = self._seen
        if seen is None or not seen.ongoing or (seen.what, what) == (NORM, LOSS) or place < self._bad_from:
            seen, self._bad_from = NonFinite(what=what, step=step), place
        doubtful = (believed or seen.doubtful) and not self.watched
        self._seen = replace(seen, count=place - self._bad_from + 1, checked=self.watched, doubtful=doubtful)

    def _take_finite(self, loss: float, step: int, place: int, now: float, *, updated: bool) -> None:
        """A bar or a progress record repeats a loss until there is a new one, so only a change is evidence.

        `updated`: a finite gradient norm shows that the step's own update was finite too.
        """
        before, (previous, then) = self._loss, self._previous
        if before is None or loss != before[0]:
            self._gap = max(self._gap, place - before[1]) if before else 0
            self._loss, self._finite_at, self._finite_step = (loss, place), now, step and step + updated
        elif not self._gap and step > previous:  # a constant loss
            self._finite_at, self._finite_step = then, previous
        if step != previous:
            self._previous = (step, now)

    @property
    def finding(self) -> NonFinite | None:
        return max(filter(None, (self._hooked, self._seen)), key=lambda item: item.severity, default=None)

    def finiteness(self, peers: Iterable[NonFinite | None]) -> Finiteness:
        """`peers`: the other nodes' findings. Megatron logs on its last rank."""
        known = Finiteness(
            finite_at=self._finite_at, finite_step=self._finite_step, abandoned_at=self._abandoned_at
        )
        doubtful = any(item and item.doubtful for item in (self._hooked, self._seen, *peers))
        return replace(self._checks if self.watched else known, doubtful=doubtful)

    def failure(self, *, finished: bool, trains: bool = True) -> str:
        """Why the weights are taken for lost, or "". Where they cannot be checked, a single report never suffices.

        `trains`: more than its text shows that the program trains. Else losses that come all at once may be quoted.
        """
        if finished:
            self.take_records(self._records, ended=True)
        hooked, seen = (
            self._hooked,
            self._seen if trains or self._last_at - self._first_at > _AT_ONCE_S else None,
        )
        waits = any(item.numerics.get("waits") and item.exit_code is None for item in self._records)
        limit = max(1, self._gap) if finished and not self._guessed else max(_LASTING_STEPS, 2 * self._gap)
        if hooked and hooked.doubtful and (finished or waits):
            text, step = f"the weights of rank {hooked.rank} are not finite", hooked.step
        elif seen and seen.doubtful and seen.what == LOSS and seen.count > limit:
            text, step = "the loss is not finite", seen.step
        else:
            return ""
        return text + f" since step {step}" * bool(step) + AT_THE_END * finished
