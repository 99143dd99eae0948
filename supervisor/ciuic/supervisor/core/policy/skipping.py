"""Passes over the step of a failure, on request or within the allowed number."""

from ciuic.formats.journal.events import BoundsSet, Judged
from ciuic.formats.protocol.requests import Request
from ciuic.messages import Message, code_of
from ciuic.supervisor.core.messages.batches import refusal, skipped
from ciuic.supervisor.core.model.actions import Answer
from ciuic.supervisor.core.model.batches import batch_of, last_failure, may_help, obstacle, was_skipped
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.policy.case import DecisionInput


def _skip(case: DecisionInput, failure: Judged, by: str = "") -> BoundsSet:
    history, batch = case.history, batch_of(failure)
    assert batch is not None
    windows = [(batch.window[0], batch.window[1])] if batch.window else []
    return BoundsSet(
        min_step=history.min_step,
        max_step=history.max_step,
        skip_windows=tuple(
            sorted((*history.skip_windows, *windows))
        ),  # unmerged: snapshots list the old ones
        reason=skipped(batch, by),
        skip={**vars(batch), "by": by, "after": [failure.attempt, failure.generation]},
    )


def skip_instead(case: DecisionInput, failure: Judged, stop: Stop | None) -> tuple[BoundsSet, ...]:
    """In place of a stop for a failure that has come back."""
    repeated = stop is not None and code_of(getattr(stop.en, "args", {}).get("what", "")) == "policy.repeated"
    allowed = sum(not item["by"] for item in case.history.skips) < case.config.supervisor.max_skipped_batches
    return (_skip(case, failure),) if repeated and allowed and may_help(case.history, failure) else ()


def refuse_skip(case: DecisionInput, request: Request) -> tuple[Answer, ...]:
    """The answer to a resume that asks for an impossible skip."""
    history = case.history
    failure = last_failure(history)
    if not request.args.get("skip_batch") or (failure and was_skipped(history, failure)):
        return ()
    why = obstacle(history, failure)
    return (
        (Answer(request=request, outcome=Message("skip.refused", why=refusal(why)), ok=False),) if why else ()
    )


def skip_as_asked(case: DecisionInput, request: Request) -> tuple[BoundsSet, ...]:
    """Before the resume, once."""
    failure = last_failure(case.history)
    if not request.args.get("skip_batch") or failure is None or was_skipped(case.history, failure):
        return ()
    return (_skip(case, failure, request.by or "?"),)
