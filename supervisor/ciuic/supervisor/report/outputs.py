"""Types of `ciuic report --json`. Times are UTC seconds, durations are seconds, unknown is null."""

from typing import Literal

from typing_extensions import TypedDict

from ciuic.messages.coded import Coded
from ciuic.supervisor.view.outputs import Alerts, Incident, Summary


class EffectiveTime(TypedDict):
    ratio: float | None
    elapsed_s: float | None
    lost_s: float | None
    detection_s: float | None
    restart_s: float | None
    repeated_s: float | None
    queue_s: float | None
    suspended_s: float | None
    stalled_s: float


class Cost(TypedDict):
    cause: str
    failures: int
    detection_s: float
    restart_s: float
    queue_s: float
    repeated_steps: int
    repeated_s: float | None
    lost_s: float


class CauseCost(Cost):
    faults: int


class Fault(Cost):
    at: float | None
    failed: list[int]


class RecoveredFault(Fault):
    recovered: list[int]
    step: int


class Generation(Coded):
    number: int
    nodes: list[str]
    reason: str | None
    intended_at: float | None
    went_at: float | None
    resumed_at: float | None
    first_step: int | None
    restored_from: str | None
    tier: str | None
    fallback: str | None
    recovery: str | None
    recovered_at_step: int | None
    after_fault: bool
    recovered_at: float | None
    fault_at: float | None
    failed_at: float | None
    verdict: str | None
    cause: str | None
    failure: str | None
    failed_step: int | None
    suspects: list[int]
    phase: str | None
    suspect_nodes: list[str]
    detected_s: float | None
    lines: list[str]
    evidence: str | None
    digest: dict[str, str]


class Attempt(Coded):
    number: int
    job_id: str | None
    reason: str
    excluded: list[str]
    intended_at: float
    submitted_at: float | None
    ended_at: float | None
    job_state: str | None
    end_reason: str | None
    generations: list[Generation]


class Notice(Coded):
    at: float
    verdict: str
    cause: str
    step: int
    reason: str


class Checkpoint(TypedDict):
    at: float
    step: int
    attempt: int
    generation: int


class Span(TypedDict):
    attempt: int
    started_at: float
    ended_at: float | None


class Profile(TypedDict):
    at: float
    first_step: int
    ranks: list[int]
    order: str
    path: str
    digest: dict[str, str]


class Series(TypedDict):
    step: list[int]
    low: list[float]
    high: list[float]
    mean: list[float]


class NonFinite(TypedDict):
    step: int
    count: int


class BatchChange(Coded):
    step: int
    reason: str


class Metrics(TypedDict):
    steps_in_bucket: int
    rows: int
    rows_done_again: int
    rows_done_again_without_fault: int
    last_steps: dict[str, int]
    dropped_steps: int
    not_finite: list[NonFinite]
    batch_changes: list[BatchChange]
    series: dict[str, Series]
    done_again: Series


class ReportOutput(Summary):
    version: Literal[1]
    advice: str | None
    name: str
    labels: dict[str, str]
    made_at: float
    made_by: str
    created_at: float | None
    state_at: float | None
    save_problem: str | None
    reports_progress: bool
    effective_time: EffectiveTime
    lost_time: list[CauseCost]
    attempts: list[Attempt]
    incidents: list[Incident]
    faults: list[RecoveredFault]
    open_fault: Fault | None
    notices: list[Notice]
    checkpoints: list[Checkpoint]
    suspensions: list[Span]
    stalls: list[Span]
    profiles: list[Profile]
    alerts: Alerts
    journal_problems: list[str]
    metrics: Metrics
