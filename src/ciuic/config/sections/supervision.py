"""[supervisor]: restart policy, budgets and node exclusion."""

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.states import Cause


def _class_of_failure(word: object) -> Cause:
    known = [cause for cause in Cause if cause is not Cause.NONE]
    for cause in known:
        if word == cause.value:
            return cause
    raise ValueError(Message("config.unknown_cause", classes=", ".join(known)))


class Rule(Section):
    """Restart policy for one failure class."""

    retry: Literal["catalogue", "never", "unless-same", "always"] = "catalogue"
    """never: stop at once. unless-same: retry until it recurs at the same step. always: retry within the budgets.
    catalogue: never for config, else unless-same where the failure catalogue treats a recurrence as deterministic."""
    budget: Annotated[int, Field(ge=0, le=10_000)] = 0
    """Stop the run after this many failures of the class without a new checkpoint; 0 applies only the general
    limits."""


class Supervisor(Section):
    tick_s: Annotated[float, Field(ge=0.05, le=300)] = 1.0
    """Polling interval for this run, in seconds."""
    queue_s: Annotated[float, Field(ge=1, le=3600)] = 15.0
    """Polling interval for Slurm, in seconds; one query serves all runs."""
    submit_timeout_s: Annotated[float, Field(ge=2, le=600)] = 45.0
    """Timeout of sbatch, after which the queue is searched for the job. Keep it under a minute, or another host may
    take over from the waiting supervisor."""
    max_failures: Annotated[int, Field(ge=1, le=1000)] = 8
    """Stop the run after this many failures without a new checkpoint."""
    same_failure_limit: Annotated[int, Field(ge=1, le=100)] = 2
    """Stop the run after this many consecutive failures with the same cause at the same step."""
    max_infrastructure_failures: Annotated[int, Field(ge=1, le=10_000)] = 50
    """Separate budget for time limits, preemptions and node losses without progress between them."""
    rules: dict[Annotated[Cause, BeforeValidator(_class_of_failure)], Rule] = Field(default_factory=dict)
    """Policies per failure class, such as [supervisor.rules.gpu-oom]."""
    backoff_s: Annotated[float, Field(ge=0, le=3600)] = 1.0
    """Delay before the second restart without progress; it doubles each time, with ±25 % jitter. The first restart
    is immediate."""
    backoff_max_s: Annotated[float, Field(ge=0, le=86_400)] = 600.0
    """Maximum delay between restarts."""
    in_place_limit: Annotated[int, Field(ge=0, le=1000)] = 4
    """In-place restarts without a new checkpoint before a new job is submitted; 0 always submits a new job."""
    exclude_share: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Maximum fraction of the partition's nodes to exclude after failures, but at least one node; 0 disables
    exclusion."""
    exclude_hours: Annotated[float, Field(gt=0, le=24 * 30)] = 24.0
    """Hours from a node's latest failure until its exclusion expires; doubles with each further failure."""
    blame_hours: Annotated[float, Field(gt=0, le=24 * 90)] = 168.0
    """Hours for which a possible hardware failure counts against its node. Progress does not reset the count."""
    storm_runs: Annotated[int, Field(ge=0, le=10_000)] = 5
    """Stagger restarts when this many runs fail together from infrastructure causes (network, storage, nodes,
    controller); 0 disables."""
    storm_window_s: Annotated[float, Field(ge=1, le=86_400)] = 300.0
    """Time window for storm_runs, in seconds."""
    storm_at_once: Annotated[int, Field(ge=1, le=10_000)] = 4
    """Maximum concurrent restarts while they are staggered."""
    orphan_s: Annotated[float, Field(ge=10, le=86_400)] = 1800.0
    """Seconds after a failure until the agents end the job if no supervisor responds."""
    observe_only: bool = False
    """Detect failures and send alerts, but take no action."""
    max_skipped_batches: Annotated[int, Field(ge=0, le=1000)] = 0
    """Skip up to this many steps in the whole run whose batch has failed twice, instead of stopping."""
