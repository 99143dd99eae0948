"""How far a custom script's training has come on one node, which decides what its exit with 0 means."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any

LAUNCHER_DIED = "LauncherDied"  # `exception_type` of a command whose launcher has left its ranks running


@dataclass(frozen=True, kw_only=True)
class TrainingStatus:
    """Of one generation. It outlasts the ranks."""

    step: int = 0
    total: int = 0  # the step at which it is to end; 0: unknown
    finished: bool = False  # it has reached its end, or its framework has stopped it early
    out_of_time: bool = False  # a known program has used up its own time budget
    exact: bool = False  # a rank has reported `total`; otherwise it is from the output
    partial: bool = False  # `total` is only the end of the present epoch
    relative: bool = False  # `step` may count from this start, and not from the beginning
    live: bool = False  # a command or a training rank runs
    ranks: int = 0  # seen here so far
    world_size: int = 0  # as ranks that train report it
    remote: bool = False  # the command has ended, and had started its work through ssh
    abandoned: int = 0  # ranks that still trained when the command ended
    caught: bool = False  # a parent has gone on after a rank's failure, and no training has completed since
    exited: tuple[int, ...] = ()  # ranks that have exited with 0 in mid-training
    stepping: bool = False  # the hook has seen optimizer steps in every rank that runs
    waiting: int = 0  # ranks that stand still in a collective or a backward pass
    in_collective: bool = False  # one of them is in a collective
    awaited: tuple[int, ...] = ()  # a few of the ranks that do not wait
    others_idle_s: float | None = None  # since a process that is no rank has computed
    logged: bool = False  # the furthest step is from the output
    counted: int = 0  # optimizer steps of a plain loop that shows no other step; only for display
    loss: float | None = None  # of that loop's first rank here, if it is finite

    def compact(self) -> dict[str, Any]:
        default = asdict(TrainingStatus())
        return {key: value for key, value in asdict(self).items() if value != default[key]}

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> "TrainingStatus":
        """From JSON, also that of a later release."""
        known = {item.name: value[item.name] for item in fields(cls) if item.name in value}
        return cls(**{**known, **{key: tuple(value.get(key, ())) for key in ("exited", "awaited")}})
