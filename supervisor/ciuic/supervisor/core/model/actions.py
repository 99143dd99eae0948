"""What the supervisor can do. A closed union; `ActionExecutor` applies each, intent journalled first.

Four members are journal events, which are appended as they are. `GenerationWent`, `ColdRestart` and `BoundsSet` then
reach the agents through control.json.
"""

from dataclasses import dataclass

from ciuic.formats.journal.events import (
    AlertQueued,
    AttemptEnded,
    Body,
    BoundsSet,
    ColdRestart,
    GenerationWent,
)
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.requests import Request
from ciuic.states import RunState


@dataclass(frozen=True, kw_only=True)
class Submit:
    """Submit the attempt with this number: a new one, or again one whose submission failed or is in doubt."""

    attempt: int
    reason: str
    exclude: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Prepare:
    """Order a new generation in the same attempt: control.json says prepare with these members.

    `evidence`: the order by which the agents first keep where the workers stand, "" when nothing is to be seen.
    """

    attempt: int
    generation: int
    members: tuple[str, ...]
    reason: str
    evidence: str = ""
    reduced: str = ""  # as in `GenerationIntended`
    micro_batch: int = 0


@dataclass(frozen=True, kw_only=True)
class TakeEvidence:
    """Order the agents to keep where their workers stand, and let them run on."""

    attempt: int
    order: str
    kind: OrderKind
    reason: str


@dataclass(frozen=True, kw_only=True)
class Flush:
    """Order the agents to write the newest complete snapshot as a checkpoint."""

    attempt: int
    order: str
    reason: str


@dataclass(frozen=True, kw_only=True)
class SaveAndLeave:
    """Ask the workers to save and the agents to leave (pause)."""

    attempt: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class Cancel:
    """End the attempt's job; `force` after a polite try did not help."""

    attempt: int
    reason: str
    force: bool = False


@dataclass(frozen=True, kw_only=True)
class DropSpares:
    """Ask Slurm to start the attempt's pending job with only the nodes that train."""

    attempt: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class PassOn:
    """Bring control.json up to what was set while running, with this one-off order for rank 0 if there is one.

    `steps` and `ranks`: of a profile; 0 and (): as the configuration says.
    """

    attempt: int
    reason: str
    order: str = ""
    kind: str = ""
    steps: int = 0
    ranks: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Reconfigure:
    """Replace run.toml as the request asks, or answer it with what is wrong. No attempt may be alive."""

    request: Request


@dataclass(frozen=True, kw_only=True)
class SetState:
    """The run's state as people see it."""

    state: RunState
    reason: str


@dataclass(frozen=True, kw_only=True)
class Answer:
    """Take a request and say what became of it. `events`: what it brings about, journalled before the answer."""

    request: Request
    outcome: str
    ok: bool
    events: tuple[Body, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Tell:
    """Put an alert into the outbox."""

    alert: AlertQueued


@dataclass(frozen=True, kw_only=True)
class Wait:
    """Nothing to do before `until` (the time base of `now`), and why."""

    until: float
    reason: str


Action = (
    Submit
    | Prepare
    | ColdRestart
    | GenerationWent
    | TakeEvidence
    | Flush
    | SaveAndLeave
    | Cancel
    | DropSpares
    | AttemptEnded
    | BoundsSet
    | PassOn
    | Reconfigure
    | SetState
    | Answer
    | Tell
    | Wait
)
