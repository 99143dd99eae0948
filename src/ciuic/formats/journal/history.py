"""The state of a run as replayed from its journal. Values only."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import Finding
from ciuic.formats.journal.outbox import AlertState
from ciuic.formats.journal.warnings import Warned
from ciuic.states import RunState


@dataclass(frozen=True, kw_only=True)
class GenerationHistory:
    """One start of all workers. Times are the journal's; None: did not happen (yet)."""

    number: int
    members: tuple[str, ...] = ()
    reason: str = ""
    reduced: str = ""  # on how many nodes it runs and why; "" at full size
    micro_batch: int = 0  # at that size
    intended_at: float | None = None
    went_at: float | None = None
    resumed_at: float | None = None
    went_happened_at: float = 0.0  # see `Body.happened_at`
    resumed_happened_at: float = 0.0
    after_fault: bool = False  # it started while a failure was open
    recovered_at: float | None = None  # when it did its first new step
    resume_step: int | None = None
    suspended_s: float = 0.0  # between its resume and its failure
    restored_from: str = ""
    tier: str = ""
    fallback: str = ""
    check: ResumeChecked | None = None
    check_told: ResumeChecked | None = None  # as it was at the newest alert about it
    warm: bool = False
    cold: str = ""  # why a custom script's restart was not warm
    failed_warm_start: bool = False  # its failure may be due to the warm start, and counts against no budget
    failure: ev.Judged | None = None
    failed_at: float | None = None
    recovered: ev.Recovered | None = None
    evidence: ev.EvidenceKept | None = None
    saved: bool = False  # the program has written a checkpoint in it

    @property
    def accused(self) -> tuple[tuple[int, ...], str]:
        """Suspects of the failure and their phase; the evidence's word where it names them, else the verdict's."""
        if self.failure is None:
            return (), ""
        phase = str(self.failure.limits.get("phase", ""))
        if self.evidence is None:
            return self.failure.suspects, phase
        return self.evidence.suspects or self.failure.suspects, self.evidence.phase or phase


@dataclass(frozen=True, kw_only=True)
class AttemptHistory:
    """One job. `submit_failures` counts tries that failed cleanly; the number of the attempt stays."""

    number: int
    tag: str
    reason: str
    intended_at: float
    exclude: tuple[str, ...] = ()
    job_id: str = ""
    submitted_at: float | None = None
    submit_failures: int = 0
    submit_failed_at: float | None = None
    submit_failure: str = ""
    submit_impossible: bool = False
    flush_pending: bool = False  # a flush was ordered or has failed, and no checkpoint has been seen since
    flush_failure: str = ""
    flushed: bool = False  # one of its snapshots was written as a checkpoint
    suspended_at: float | None = None  # start of the open suspension
    suspension_watched: bool = False  # the newest supervisor has seen that one
    suspension_ended_at: float = 0.0
    suspended_s: float = 0.0  # of those that have ended, since its workers started
    cancel: ev.CancelIntended | None = None
    cancelled_at: float | None = None
    ended: ev.AttemptEnded | None = None
    ended_at: float | None = None
    generations: tuple[GenerationHistory, ...] = ()

    @property
    def newest(self) -> GenerationHistory | None:
        return self.generations[-1] if self.generations else None

    def generation(self, number: int) -> GenerationHistory | None:
        return next((item for item in self.generations if item.number == number), None)


@dataclass(frozen=True, kw_only=True)
class Failure:
    """A verdict that led (or could lead) to a restart, kept until a checkpoint past its step exists."""

    at: float
    verdict: ev.Judged
    suspended_s: float = 0.0  # since then, while it is the open failure


@dataclass(frozen=True, kw_only=True)
class Notice:
    """Something that was noticed and is told, not answered. `over` None: it lasts. Numbered for each run from 1."""

    number: int
    at: float
    seen: ev.Noticed
    over: ev.NoticeOver | None = None
    over_at: float | None = None

    @property
    def key(self) -> str:
        """Folds the alerts of this notice; it is told once, whatever else recovers meanwhile."""
        return f"notice:{self.seen.cause}:{self.number}"

    @property
    def over_key(self) -> str:
        """The same for the news that it is over."""
        return f"notice-over:{self.seen.cause}:{self.number}"

    @property
    def began_at(self) -> float:
        """Of a stall: the time of the last progress."""
        return self.at - float(self.seen.limits["stalled_s"])

    @property
    def dump_order(self) -> str:
        """The id of the order that collects a stall's stacks."""
        return f"stall-{self.number:04d}"


@dataclass(frozen=True, kw_only=True)
class History:
    """Everything that the journal says.

    `run` "": it does not tell of the run's creation. `lost`: why nothing may rest on it, "" when all is well.
    `damaged`: lines that were skipped, in words. Whoever reads the file sets these two; no event does.
    """

    run: str = ""
    moved_to: str = ""  # the run's directory, if it is not the one under `run.root`
    lost: str = ""
    damaged: tuple[str, ...] = ()
    version: str = ""
    created_at: float = 0.0
    target_steps: int = 0
    target_tokens: int = 0
    epoch: int = 0
    state: RunState = RunState.PENDING
    reason: str = ""
    state_at: float = 0.0
    state_happened_at: float = 0.0  # see `Body.happened_at`
    attempts: tuple[AttemptHistory, ...] = ()
    failures: tuple[Failure, ...] = ()
    open_failure: Failure | None = None  # the newest failure from which the run has not recovered yet
    notices: Mapping[str, Notice] = field(default_factory=dict)  # cause → the newest
    stalls: tuple[Notice, ...] = ()  # the newest; one that ended in a restart has no `over`
    longest_stalls: Mapping[str, float] = field(
        default_factory=dict
    )  # phase → seconds, of those that ended well
    usual_before_stalls: Mapping[str, float] = field(default_factory=dict)  # phase → longest wait before any
    newest_checkpoint: ev.CheckpointSeen | None = None
    checkpoint_at: float = 0.0  # when the newest was seen
    highest_saved: Mapping[str, int] = field(default_factory=dict)  # a custom script's training → step
    resume_method: str = ""  # of a custom script; "": not known
    resume_reason: str = ""
    trained_without_resume: bool = False  # unlike `resume_method`, it outlasts a change of settings
    save_failure: ev.SaveFailed | None = None  # the newest, also when it is over
    queue_silent: tuple[float, str] | None = None  # since when the supervisor has had no answer, and why
    batch_change: ev.BatchChanged | None = None  # the newest
    saves_failing: bool = False  # no checkpoint has been seen since
    saves_failing_since: float = 0.0  # since when, or when the last such time began
    left_out: tuple[tuple[float, ev.NodeLeftOut], ...] = ()  # when, and which: the newest
    findings: tuple[
        tuple[float, Finding], ...
    ] = ()  # of replays and cross-checks, with their times: the newest
    replayed: ev.Judged | None = None  # the newest failure for wrong results, until its replay has passed
    first_saved: int = 0  # the step of the first checkpoint that was seen
    min_step: int = 0
    max_step: int = -1
    skip_windows: tuple[tuple[int, int], ...] = ()
    changed_for: str = ""  # the newest request whose settings are in run.toml
    requests: Mapping[str, ev.RequestTaken] = field(default_factory=dict)  # taken, not done
    hot: Mapping[str, Any] = field(default_factory=dict)  # set while running, on top of run.toml
    outbox: Mapping[str, AlertState] = field(default_factory=dict)  # not delivered yet; see box_key
    open_keys: frozenset[str] = frozenset()  # alerts said since the last recovery
    incident_keys: frozenset[str] = (
        frozenset()
    )  # failures said since the last recovery that led to a checkpoint
    acknowledged: ev.AlertsAcknowledged | None = None  # of this incident
    acknowledged_at: float = 0.0
    silenced_until: float = 0.0
    silenced_by: str = ""
    digests: Mapping[str, tuple[str, float]] = field(
        default_factory=dict
    )  # receiver → its newest day, and when
    sent_at: tuple[tuple[str, float], ...] = ()  # receiver and time of the newest tries, for the rate budget
    delivered_at: tuple[tuple[str, float], ...] = ()  # the same for the tries that were accepted
    alert_variables: Mapping[str, bool] = field(default_factory=dict)  # → whether this supervisor has it
    alerts_sent: int = 0
    alerts_failed: int = 0
    faults: tuple[ev.Recovered, ...] = ()
    dumps: Mapping[str, ev.EvidenceKept] = field(
        default_factory=dict
    )  # request → what was kept for it, the newest
    profiles_asked: Mapping[str, ev.ProfileAsked] = field(
        default_factory=dict
    )  # order → the wish, the newest
    profiles: tuple[ev.ProfileKept, ...] = ()  # the newest
    slow_profiles: int = 0  # made because the run was slow, over its whole life
    warnings: Mapping[str, Warned] = field(default_factory=dict)  # by topic
    unalerted: tuple[Warned, ...] = ()
    warnings_alerted: int = 0
    skips: tuple[Mapping[str, Any], ...] = ()  # see `BoundsSet.skip`

    @property
    def newest(self) -> AttemptHistory | None:
        return self.attempts[-1] if self.attempts else None

    def attempt(self, number: int) -> AttemptHistory | None:
        return next((item for item in self.attempts if item.number == number), None)

    @property
    def open_stall(self) -> Notice | None:
        """The stall that lasts."""
        stall, attempt = self.stalls[-1] if self.stalls else None, self.newest
        if stall is None or stall.over is not None or attempt is None or attempt.ended is not None:
            return None
        failed = attempt.newest is not None and attempt.newest.failure is not None
        return None if failed or (stall.seen.attempt, stall.seen.generation) != self.at else stall

    @property
    def saved_step(self) -> int | None:
        """The step of the newest checkpoint, None before the first."""
        return self.newest_checkpoint.step if self.newest_checkpoint else None

    @property
    def generations(self) -> list[GenerationHistory]:
        """Those of all attempts, the oldest first."""
        return [item for attempt in self.attempts for item in attempt.generations]

    def generation(self, attempt: int, number: int) -> GenerationHistory | None:
        known = self.attempt(attempt)
        return known.generation(number) if known else None

    @property
    def at(self) -> tuple[int, int]:
        """(attempt, generation) that the run is at; (0, 0) before the first attempt."""
        if self.newest is None:
            return (0, 0)
        generation = self.newest.newest
        return (self.newest.number, generation.number if generation else 1)
