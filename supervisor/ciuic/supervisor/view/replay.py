"""A recorded journal, judged again: the same functions on the same observations must come to the same verdicts."""

from collections.abc import Iterable
from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.formats.decoding import from_json
from ciuic.formats.journal.events import Event, Judged
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply
from ciuic.states import Cause
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.view.outputs import ReplayedVerdict, rendered


@dataclass(frozen=True, kw_only=True)
class Replayed:
    """One verdict of the journal beside the one that its observation gives today."""

    seq: int
    recorded: Judged
    again: Verdict

    @property
    def same(self) -> bool:
        """Kind, cause, step and suspects agree; the sentence may have changed since.

        An observation that was shortened for the journal does not hold every suspect: those that it holds must agree.
        """
        recorded, again = self.recorded, self.again
        kept = recorded.observation
        shortened = kept.get("nodes_in_all", 0) > len(kept.get("nodes", ()))
        suspects = recorded.suspects == again.suspects or (
            shortened and bool(again.suspects) and set(again.suspects) <= set(recorded.suspects)
        )
        return suspects and (recorded.verdict, recorded.cause, recorded.step) == (
            again.kind.value,
            again.cause.value,
            again.step,
        )

    def facts(self) -> ReplayedVerdict:
        """For `--json`."""
        result: ReplayedVerdict = {
            "seq": self.seq,
            "attempt": self.recorded.attempt,
            "generation": self.recorded.generation,
            "recorded": {
                "verdict": self.recorded.verdict,
                "cause": self.recorded.cause,
                "reason": self.recorded.reason,
            },
            "again": {
                "verdict": self.again.kind.value,
                "cause": self.again.cause.value,
                "reason": self.again.reason,
            },
            "same": self.same,
        }
        return rendered(result)


def _as_then(config: RunConfig, recorded: Judged) -> RunConfig:
    """A failure is judged with the grace period that it had: earlier releases had none, or one for every stall."""
    grace = {"hang_grace_s": recorded.limits.get("grace_s", 0.0)}
    applied = "grace_s" not in recorded.limits or recorded.limits.get("setting") == "monitor.hang_grace_s"
    if recorded.cause != Cause.HANG or not applied:
        return config
    return config.model_copy(update={"monitor": config.monitor.model_copy(update=grace)})


def replay(events: Iterable[Event], config: RunConfig) -> list[Replayed]:
    """Every verdict that the journal recorded with its observation, judged again with what was known before it."""
    history, found = History(), []
    for event in events:
        body = event.body
        if isinstance(body, Judged) and body.observation and event.epoch >= history.epoch:
            observation = from_json(Observation, body.observation)
            again = judge(observation, history, _as_then(config, body), event.time)
            found.append(Replayed(seq=event.seq, recorded=body, again=again))
        history = apply(history, event)
    return found
