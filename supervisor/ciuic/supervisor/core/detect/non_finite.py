"""Verdicts on NaN and infinity in a custom script."""

from dataclasses import replace

from ciuic.formats.journal.history import History, Notice
from ciuic.formats.protocol.non_finite import AT_THE_END, FAILURE, WEIGHTS, NonFinite
from ciuic.messages import Message, join
from ciuic.states import Cause, ExitCode, VerdictKind
from ciuic.supervisor.core.detect.causes import End
from ciuic.supervisor.core.model.context import JudgeInput, is_training
from ciuic.supervisor.core.model.observation import Observation, ResumeFacts
from ciuic.supervisor.core.model.verdict import Verdict

KEY = "non_finite"  # in a verdict's limits: what is not finite
SINCE = "since"  # and from which step on; 0: unknown
ENDED = "program_ended"  # and that the program has run to its end


def finding_in(observation: Observation) -> NonFinite | None:
    """The most serious report of this generation."""
    found = (beat.non_finite for _, beat in observation.agents if beat.generation == observation.generation)
    return max(filter(None, found), key=lambda item: item.severity, default=None)


def notice_in(history: History, observation: Observation) -> Notice | None:
    """This generation's newest warning."""
    notice = history.notices.get(Cause.NAN)
    at = (observation.attempt, observation.generation)
    return notice if notice is not None and (notice.seen.attempt, notice.seen.generation) == at else None


def judge_non_finite(inputs: JudgeInput) -> Verdict | None:
    """A warning. Masked batches and fp16 overflows come and go, so after the first only a series gets one."""
    found, notice = finding_in(inputs.observation), notice_in(inputs.history, inputs.observation)
    if found is None or found.fatal:
        return None
    if notice is not None and not (found.lasts or (found.ongoing and notice.over is None)):
        return None
    return Verdict(
        kind=VerdictKind.DIVERGING,
        reason=describe(found, inputs.observation),
        cause=Cause.NAN,
        step=found.step or inputs.observation.step,
        limits={KEY: found.what, SINCE: found.step, "advice": advice_for(found), "passed": not found.ongoing},
    )


def advice_for(found: NonFinite) -> str:
    """Its message code."""
    if found.doubtful or found.abandoned:
        return "numerics.fix_doubtful"
    return "numerics.fix_lasting" if found.lasts else "numerics.fix_warning"


def awaits_other_nodes(inputs: JudgeInput, failed: list[End]) -> bool:
    """Whether the program has ended with NaN on some nodes, and may still be writing its results on others."""
    if not all(item.exception_text.endswith(AT_THE_END) for item in failed):
        return False
    nodes = {item.node for item in failed}
    return any(
        worker.exit_code is None and (worker.stand_in or not inputs.launched)
        for seen, worker in inputs.observation.workers
        if seen.node not in nodes and inputs.is_fresh(seen)
    )


def has_passed(history: History, observation: Observation) -> bool:
    found = finding_in(observation)
    return not found.ongoing if found else is_training(observation, history)


def qualified(verdict: Verdict, observation: Observation) -> Verdict:
    """A completion that says so if its last numbers were not finite."""
    found = finding_in(observation) if verdict.kind is VerdictKind.COMPLETED else None
    if found is None or not (found.ongoing or found.abandoned):
        return verdict
    reason = join([verdict.reason, describe(found, observation)])
    return replace(verdict, reason=reason, limits={**verdict.limits, KEY: found.what})


def explained(verdict: Verdict, end: End) -> Verdict:
    """The verdict on a crash, made exact if the hook or the agent ended the program for its numbers."""
    texts = (end.exception_text, *reversed(end.lines)) if end.code == ExitCode.NUMERICS else ()
    found = next(filter(None, map(FAILURE.search, texts)), None)
    if found is None:
        return verdict
    what, step = found[1], int(found[3] or 0)
    rank = int(found[2]) if found[2] else None if end.stand_in else end.rank
    reason = _not_finite(what, step, rank, ongoing=True)
    limits = {KEY: what, SINCE: step, ENDED: bool(found[4]), "step_known": bool(step) or verdict.step > 0}
    return replace(
        verdict,
        reason=reason if what == WEIGHTS else join([reason, Message("numerics.presumed")]),
        step=step or verdict.step,
        suspects=(),  # NaN reaches all ranks at once
        nodes=(),
        signature="",
        lines=(),
        limits={**verdict.limits, **limits, "seen": max(step, verdict.step)},
    )


def describe(found: NonFinite, observation: Observation) -> str:
    parts = [_not_finite(found.what, found.step, found.rank, ongoing=found.ongoing or found.abandoned)]
    if found.abandoned:
        parts.append(Message("numerics.abandoned"))
    elif found.what != WEIGHTS and (found.checked or found.ongoing):
        parts.append(Message("numerics.weights_finite" if found.checked else "numerics.weights_unknown"))
    return join([*parts, last_finite(observation.resume) if found.doubtful else ""])


def last_finite(facts: ResumeFacts | None) -> str:
    note = facts.finite if facts else None
    if note is None:
        return Message("numerics.no_checkpoint")
    name = note.path if note.step is None else Message("resume.with_step", path=note.path, step=note.step)
    return Message("numerics.kept" if note.kept else "numerics.last_finite", checkpoint=name, kept=note.kept)


def _not_finite(what: str, step: int, rank: int | None, *, ongoing: bool) -> str:
    subject = Message(f"numerics.{what}")
    if rank is not None:
        subject = Message("numerics.on_rank", what=subject, rank=rank)
    code = "became" if ongoing else "was"
    return Message(f"numerics.{code}_at" if step else f"numerics.{code}", what=subject, step=step)
