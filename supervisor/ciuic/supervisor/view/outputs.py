"""Types of the `--json` outputs about runs. Times are UTC seconds, durations are seconds, unknown is null."""

from typing import Any, Literal, NotRequired, TypeVar, cast

from typing_extensions import TypedDict

from ciuic.messages import localize, with_codes
from ciuic.messages.coded import Coded
from ciuic.states import RunState, Source

T = TypeVar("T")
_MESSAGES = frozenset(
    {
        "reason",
        "failure",
        "fallback",
        "cold",
        "end_reason",
        "problem",
        "save_problem",
        "disk_problem",
        "output_problem",
        "finding",
        "resume_problem",
        "warning",
        "advice",
        "unmeasured",
        "recovery",
        "journal_problems",
    }
)


class NewestCheckpoint(TypedDict):
    step: int
    step_known: NotRequired[Literal[False]]
    path: str
    valid: Literal[True]


class Transfer(TypedDict):
    checkpoint: str
    bytes: int
    of: int


class Replica(Coded):
    kind: str
    where: str
    step: int | None
    behind_s: float
    trouble: str | None
    reason: str | None
    sending: Transfer | None


class Acknowledged(TypedDict):
    by: str
    at: float | None
    keys: list[str]


class Silenced(TypedDict):
    by: str
    until: float


class Delayed(Coded):
    reason: str
    until: float


class Alerts(TypedDict):
    sent: int | None
    pending: int | None
    failed: int | None
    off: bool | None
    acknowledged: Acknowledged | None
    silenced: Silenced | None
    held_back: Delayed | None
    problem: str


class QueueProblem(Coded):
    since: float
    reason: str


class Request(TypedDict):
    kind: str
    by: str


class Stall(TypedDict):
    """No progress for `idle_s`, which is beyond `limit_s`. At `hang_s`, decided by `setting`, it counts as a hang."""

    idle_s: float
    limit_s: float
    hang_s: float
    setting: str
    working: bool
    phase: str | None
    suspects: list[int]
    evidence: str | None


class _ResumeCheck(Coded):
    result: Literal["verified", "inexact", "unchecked"]
    reason: str


class Resumed(TypedDict):
    """The newest resume. `tier`: memory, peer, disk or copy. `fallback`: why snapshots were not used.

    After a custom script's restart in place, `warm` is there if only its ranks started again, and otherwise `cold`.
    """

    attempt: int
    generation: int
    step: int
    tier: str | None
    fallback: str | None
    restored_from: str | None
    warm: NotRequired[Literal[True]]
    cold: NotRequired[str]
    check: NotRequired[_ResumeCheck]


class SnapshotProblem(Coded):
    """`mode`: off, or local for snapshots that are not replicated."""

    mode: str
    nodes: list[str]
    reason: str


class Snapshots(TypedDict):
    """`step`: of the newest that every live member holds. `bytes`: memory in use on all nodes."""

    step: int | None
    bytes: int
    problems: list[SnapshotProblem]


class Reduced(Coded):
    """The current job trains on `nodes` of its `full_nodes` (job.min_nodes)."""

    nodes: int
    full_nodes: int
    micro_batch: int
    reason: str


class Condition(Coded):
    """`severity`: critical, warning, info or note. `lasting`: it concerns the run's result."""

    kind: str
    severity: str
    reason: str
    advice: str | None
    lasting: bool


class Incident(Coded):
    """One failure. `failed`: its attempt and generation. `counted_with`: those of the failure whose cost includes it.

    `restart_s` is null while no restart has followed. Without `lost_known`, `lost_s` lacks the repeated steps.
    """

    failed: list[int]
    at: float | None
    verdict: str
    cause: str
    step: int | None
    reason: str
    counted_with: list[int] | None
    detection_s: float | None
    restart_s: float | None
    repeated_steps: int | None
    lost_s: float | None
    lost_known: bool
    recovery: str | None


class RankPhases(TypedDict):
    """`phases`: seconds per step in data, forward, backward, optimizer, wait, other, save and evaluate."""

    rank: int
    node: str
    phases: dict[str, float]


class SpeedOutput(Coded):
    """Null and empty until some steps are timed. With `slow_ranks`, `limited_by` is their own phase.

    `reason` is the evidence, `advice` the next thing to try. Lists of runs have no `ranks`.
    """

    limited_by: Literal["compute", "data", "communication", "saves", "evaluation"] | None
    slow_ranks: list[int]
    step_s: float | None
    samples_per_s: float | None
    tokens_per_s: float | None
    mfu: float | None
    reason: str | None
    advice: str | None
    unmeasured: str | None
    ranks: NotRequired[list[RankPhases]]


class Summary(Coded):
    """The keys that status, explain and report share."""

    run: str
    state: RunState
    reason: str
    trouble: str | None
    stall: Stall | None
    conditions: list[Condition]
    since: float | None
    step: int | None
    target_step: int | None
    newest_checkpoint: NewestCheckpoint | None
    resumed: Resumed | None
    reduced: Reduced | None
    failures: int | None
    ettr: float | None
    speed: SpeedOutput


class RunRow(Summary):
    left_s: float | None
    snapshots: Snapshots | None
    copies: list[Replica]
    hot: dict[str, Any]
    requests: list[Request]
    alerts: Alerts
    journal_problems: list[str]
    queue_problem: QueueProblem | None
    save_problem: str | None
    disk_problem: str | None
    output_problem: str | None
    finding: NotRequired[str | None]
    resume_problem: NotRequired[str | None]
    warning: NotRequired[str | None]
    skipped_samples: NotRequired[list[list[int]]]
    watched: bool
    observe_only: bool
    unknown_settings: list[str]


class UnreadableRun(Coded):
    run: str
    state: Literal["unknown"]
    reason: str


class RunsOutput(TypedDict):
    version: Literal[1]
    runs: list[RunRow | UnreadableRun]


class Generation(Coded):
    number: int
    verdict: str | None
    reason: str | None
    suspects: list[int]
    phase: str | None
    first_step: int | None
    restored_from: str | None
    tier: str | None
    fallback: str | None
    last_step: int | None
    warm: NotRequired[Literal[True]]
    cold: NotRequired[str]


class Attempt(TypedDict):
    number: int
    job_id: str | None
    nodes: list[str]
    spares: list[str]
    generations: list[Generation]


class Rank(TypedDict):
    rank: int
    node: str
    pid: int
    phase: str
    step: int
    step_known: bool
    source: Source


class Command(TypedDict):
    """A launcher or script on a node where no rank is seen."""

    node: str
    pid: int


class StatusOutput(RunRow):
    version: Literal[1]
    attempts: list[Attempt]
    ranks: list[Rank]
    commands: list[Command]
    custom_script: bool
    signals: list[Source]
    counted_loss: NotRequired[float | None]
    capabilities: list[str]
    resume: str | None
    without_resume: str | None


class CurrentVerdict(Coded):
    kind: str
    reason: str
    cause: str


class ComparedRun(TypedDict):
    """`phases`: seconds per step of the rank that waits least. `unknown`: what it has no record of."""

    run: str
    speed: SpeedOutput
    phases: dict[str, float]
    unknown: list[str]


class Comparison(Coded):
    """`runs`: this one and the other. `phase` explains most of the difference in their step times.

    `differences`: for settings, code, libraries and nodes, the two values of each key that differs; "-" if absent.
    """

    reason: str
    phase: str | None
    runs: list[ComparedRun]
    differences: dict[str, dict[str, list[str]]]


class ExplainOutput(Summary):
    version: Literal[1]
    story: list[str]
    incidents: list[Incident]
    verdict: CurrentVerdict
    next: list[str]
    comparison: Comparison | None


class Judgement(Coded):
    verdict: str
    cause: str
    reason: str


class ReplayedVerdict(TypedDict):
    seq: int
    attempt: int
    generation: int
    recorded: Judgement
    again: Judgement
    same: bool


class ReplayOutput(TypedDict):
    version: Literal[1]
    verdicts: list[ReplayedVerdict]


class ExportOutput(TypedDict):
    version: Literal[1]
    step: int
    path: str
    bytes: int
    tokenizer: list[str]


class LogLineOutput(TypedDict):
    version: Literal[1]
    time: str | None
    attempt: int
    generation: int | None
    node: str
    rank: int | None
    level: str | None
    text: str


def rendered(output: T, lang: str = "en") -> T:
    """A copy of an output with the code of each `reason` added and its messages in `lang`."""

    def visit(key: str, value: Any) -> Any:
        if isinstance(value, list):
            return [visit(key, item) for item in value]
        if isinstance(value, dict) and key not in {"labels", "reason_args"}:
            coded = value | with_codes({"reason": value["reason"]}) if "reason" in value else value
            return {name: visit(name, item) for name, item in coded.items()}
        return localize(value, lang) if key in _MESSAGES and isinstance(value, str) else value

    return cast("T", visit("", output))
