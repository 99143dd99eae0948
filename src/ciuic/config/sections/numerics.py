"""[numerics]: handling of NaN, infinity and gradient spikes. A non-finite update is never applied."""

from typing import Annotated, Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import ALL, TRAINER
from ciuic.messages import Message
from ciuic.system.errors import located


class Numerics(Section):
    """Handling of NaN and infinity in loss, gradients or parameters, and of gradient norm spikes."""

    on_nan: Annotated[
        Literal["roll-back", "skip", "lower-scale", "stop", "alert"], TRAINER.only("skip", "lower-scale")
    ] = "roll-back"
    """Action on a non-finite loss or gradient on any rank. roll-back: restart from the latest earlier checkpoint
    and skip the step's data if a replay fails too. skip: drop the update on all ranks. lower-scale (fp16): also halve the loss scale.
    stop: end the run and alert. Non-finite parameters always roll back or stop. A custom script whose weights are not
    finite is restarted once from its last finite checkpoint, and fails at its end if its last training diverged,
    unless this is stop, or alert, which only sends alerts."""
    replay: bool = True
    """Repeat a step with NaN or infinity before its data is skipped, to find out whether a device caused it."""
    watch_gradients: bool = False
    """Check each weight's gradient before it is reduced, so that a one-time fault in it can be traced to its rank.
    It costs one more read of all gradients per micro-batch."""
    cross_check: Literal["alert", "replace", "off"] = "replace"
    """Action when a rank computes other results than the majority for the same small batch. replace: continue without
    its node, from the last verified checkpoint; stop if no node can replace it or there is no majority."""
    cross_check_interval_steps: int = Field(default=0, ge=0)
    """Steps between cross-checks; 0 spaces them so that they take 0.25 % of the time."""
    skip_limit: int = Field(default=8, ge=1)
    """Consecutive skipped steps after which training exits; on_nan = "roll-back" then rolls back, the others stop."""
    roll_back_limit: Annotated[int, ALL] = Field(default=4, ge=1)
    """Rollbacks at the same step after which the run is stopped, since the data is evidently not the cause. For a
    custom script: restarts for NaN without a new checkpoint."""
    spike_factor: float = Field(default=0.0, ge=0)
    """Skip a step whose gradient norm exceeds this multiple of the recent median; 0 disables. 10 is conservative,
    as clipping already limits the effect of a spike."""
    spike_window: int = Field(default=64, ge=8)
    """Window of that median, in steps. Detection starts when a quarter of it is filled."""
    embedding_clipping: float = Field(default=0.0, ge=0)
    """Norm limit for the embedding gradient, applied after global clipping; 0 disables."""

    def contradictions(self) -> list[str]:
        """Problems between keys of this section."""
        if 0 < self.spike_factor <= 1:
            return [located("spike_factor", Message("config.spike_factor", factor=self.spike_factor))]
        return []
