"""Which of the checkpoints that `foreign_glob` finds are known to be finite. Pure."""

from dataclasses import dataclass

from ciuic_hook.shared.saves.ledger import LedgerEntry

_LATE_S = 2.0  # a checkpoint is seen at most this long after it was written
REMEMBERED = 16  # more than the run directory has entries for


@dataclass(frozen=True, kw_only=True)
class Finiteness:
    """What is known of the program's weights.

    They were finite at `finite_at` (monotonic; None: the program gives no sign), and before `finite_step`.
    `files`: size and time of those that were written right after a check. `doubtful`: they are not finite now, or may not be.
    """

    finite_at: float | None = None
    finite_step: int = 0
    files: frozenset[tuple[int, ...]] = frozenset()
    doubtful: bool = False
    abandoned_at: float | None = (
        None  # weights with NaN were replaced then, so later evidence is not about them
    )

    def covers(self, save: LedgerEntry, seen_at: float) -> bool:
        """Whether this checkpoint is finite. A number in its name that is far from the step counts something else."""
        by_step = (
            save.step is not None and not save.rewritten and save.step < self.finite_step <= 2 * save.step
        )
        return self._checked(save) or by_step or (self.finite_at is not None and seen_at < self.finite_at)

    def gives_up(self, save: LedgerEntry, seen_at: float) -> bool:
        """Whether nothing can show any more that this checkpoint is finite."""
        return (
            self.abandoned_at is not None
            and seen_at < self.abandoned_at + _LATE_S
            and not self._checked(save)
        )

    def confirms(self, save: LedgerEntry, seen_at: float) -> bool:
        return self.covers(save, seen_at) and not self.gives_up(save, seen_at)

    def _checked(self, save: LedgerEntry) -> bool:
        return not self.files.isdisjoint(map(tuple, save.files.values()))


class Trust:
    """Tracks which checkpoints are finite. One is usable unless NaN follows it.

    The one before stays protected until that is ruled out. `finite`: the newest one that is known to be finite.
    `loaded`: a later one, from which the program starts.
    """

    def __init__(self, finite: LedgerEntry | None = None, loaded: LedgerEntry | None = None) -> None:
        self.finite = finite
        self._open: list[tuple[LedgerEntry, float]] = [(loaded, 0.0)] if loaded else []
        self._doubted: set[str] = set()

    def add(self, save: LedgerEntry, seen_at: float, known: Finiteness) -> None:
        if known.finite_at is None and not known.doubtful:  # it may never give a sign
            self.finite, self._open = save, []
        self._open = [*self._open[-REMEMBERED:], (save, seen_at)]

    def review(self, known: Finiteness) -> tuple[list[LedgerEntry], list[LedgerEntry]]:
        """The checkpoints that are now in doubt, and those that no longer are."""
        lost = [save for save, seen_at in self._open if known.gives_up(save, seen_at)]
        self._open = [(save, seen_at) for save, seen_at in self._open if save not in lost]
        lost = [save for save in lost if save.name not in self._doubted]
        covered = [save for save, seen_at in self._open if known.covers(save, seen_at)]
        self._open = [(save, seen_at) for save, seen_at in self._open if save not in covered]
        self.finite = covered[-1] if covered else self.finite
        cleared = [save for save in covered if save.name in self._doubted]
        doubted = [save for save, _ in self._open if known.doubtful and save.name not in self._doubted]
        self._doubted = {save.name for save, _ in self._open if known.doubtful or save.name in self._doubted}
        return lost + doubted, cleared
