"""The journal's event for the checks of a generation's resume."""

from dataclasses import dataclass, replace
from typing import Any, Literal, Self

from ciuic.formats.journal.events import Body

LISTS = ("restored", "changed", "lost", "unchecked", "differs")
KEPT_NAMES = 32


@dataclass(frozen=True, kw_only=True)
class ResumeChecked(Body):
    """The sum of a generation's checks so far, with the fields of the hook's `Check`. It replaces the one before."""

    attempt: int
    generation: int
    step: int
    restored: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    repeated_step: int = 0
    differs: tuple[str, ...] = ()
    stops: bool = False

    @property
    def at(self) -> tuple[int, int]:
        return (self.attempt, self.generation)

    @property
    def result(self) -> Literal["verified", "inexact", "unchecked"]:
        return "inexact" if self.lost or self.differs else "unchecked" if self.unchecked else "verified"

    @property
    def notable(self) -> bool:
        """Whether it needs an alert."""
        return bool(self.lost or self.differs or self.changed)

    def plus(self, other: Self) -> Self:
        """Of the repeated steps that differ, the first stays. `step` is that of the first inexact resume."""
        both = (self, other)
        first = min((item.repeated_step for item in both if item.differs), default=0)
        names: dict[str, Any] = {key: getattr(self, key) + getattr(other, key) for key in LISTS}
        names["differs"] = [name for item in both if item.repeated_step == first for name in item.differs]
        names = {key: tuple(dict.fromkeys(found))[:KEPT_NAMES] for key, found in names.items()}
        step = max(both, key=lambda item: (item.result == "inexact", item.notable)).step
        return replace(
            self, happened_at=0.0, step=step, repeated_step=first, stops=self.stops or other.stops, **names
        )

    def without(self, known: Self | None) -> Self:
        names: dict[str, Any] = {
            key: tuple(name for name in getattr(self, key) if name not in getattr(known, key, ()))
            for key in LISTS
        }
        return replace(self, **names)
