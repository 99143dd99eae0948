"""One training in one rank, whatever runs its loop."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from ciuic_hook.shared.progress import Capability, offer

if TYPE_CHECKING:
    from ciuic_hook.shared.progress import ProgressRecord
    from ciuic_hook.shared.snapshots.writer import SnapshotWriter
    from ciuic_hook.shared.training.agreement import AnyVotes


class Decision(NamedTuple):
    """What every rank does after a step."""

    snapshot: bool
    leave: bool  # save, and exit with 75


class Session:
    """Reports the rank's capabilities, and decides on snapshots and the stop.

    At each step an adapter passes its `Votes` through `before_update`, combines them with those of the other
    ranks, and gives the result to `after_step`.
    """

    def __init__(
        self, page: ProgressRecord, capabilities: int, snapshots: SnapshotWriter | None = None
    ) -> None:
        self._page, self._snapshots = page, snapshots
        self._capabilities = capabilities | (Capability.SNAPSHOTS if snapshots and snapshots.enabled else 0)
        offer(page, self._capabilities)

    def before_update(self, votes: AnyVotes) -> AnyVotes:
        """The weights may change once this returns."""
        return self._snapshots.before_update(votes) if self._snapshots else votes

    def after_step(self, agreed: Any, step_s: float, *, last: bool) -> Decision:
        if self._snapshots is not None:
            self._snapshots.pace.stepped(step_s)
        due = self._snapshots is not None and self._snapshots.due(agreed)
        # No snapshot of the last step: a generation that resumed there would end without a checkpoint.
        return Decision(snapshot=due and not (last or agreed.stop), leave=agreed.stop and not last)

    def close(self) -> None:
        """For a program that goes on without training."""
        offer(self._page, self._capabilities, offered=False)
