"""The timeline of a run: one sentence per event, with its time and reason."""

import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.happened import in_order, time_of
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply
from ciuic.messages import Message, join, localize
from ciuic.messages.compose import because, bilingual, without
from ciuic.states import JobState, RunState
from ciuic.supervisor.core.messages.checks import clauses
from ciuic.supervisor.core.messages.events import DESCRIPTIONS, other_waits
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.goodput import fault_cost, seconds_lost

_SAID_BYTES = 4000
_OF_RUN = re.compile(r"\A(\[[^\]]*\] |【[^】]*】)(?=.)")  # with which every alert begins
# The events that `in_context` depends on. Replaying the others too would only cost time.
_CONTEXT = (
    ev.AttemptIntended,
    ev.AttemptSubmitted,
    ev.AttemptEnded,
    ev.CancelIntended,
    ev.GenerationWent,
    ev.GenerationResumed,
    ev.SuspensionEnded,
    ev.Judged,
    ev.StateChanged,
)


def story(events: Iterable[ev.Event], language: str = "en") -> list[str]:
    """Sentences in the order of the events. Events that explain nothing to people are left out.

    Checkpoints with nothing between them are one sentence: a run of weeks has thousands, and they would hide the rest.
    What failed is said once, not again with everything that follows from it.
    """
    told: list[str] = []
    known = ""  # the reason of the newest failure
    counted = False  # whether the workers report their steps
    saved: list[int] = []  # steps in the last sentence, if it is one of checkpoints, seen or not written
    kind: type[ev.Body] | None = None  # which of the two
    history, suspensions = History(), _Suspensions()
    events = tuple(events)
    checks = {it.body.at: it.body for it in events if isinstance(it.body, ResumeChecked)}
    resumes = {
        (it.body.attempt, it.body.generation) for it in events if type(it.body) is ev.GenerationResumed
    }
    fates, passed = _fates(event.body for event in events), passed_over(events)
    own = any(isinstance(event.body, ev.CheckpointSeen) and event.body.stamp for event in events)
    for event in in_order(that_count(events, fates.refused)):
        history = _replayed(history, event) if isinstance(event.body, _CONTEXT) else history
        tell = fates.description(event.body)
        if tell is not None and not (isinstance(event.body, ResumeChecked) and event.body.at in resumes):
            at = datetime.fromtimestamp(time_of(event), UTC).strftime("%Y-%m-%d %H:%M:%S")
            known = event.body.reason if isinstance(event.body, ev.Judged) else known
            body = _without(event.body, known)
            counted = counted or isinstance(body, ev.GenerationResumed)
            sentence = in_context(body, history, counted=counted) or tell(body)
            sentence = suspensions.merged(body, told) or sentence
            if event.seq in passed:
                code = "event.own_checkpoint_unusable" if own else "event.checkpoint_unusable"
                sentence = join([sentence, Message(code, step=passed[event.seq])])
            if isinstance(body, ev.GenerationResumed):
                start = (body.attempt, body.generation)
                sentence = join([sentence, *clauses(start, body.step, checks.get(start))])
            saved, kind = (saved if type(body) is kind else []), type(body)
            if isinstance(body, ev.CheckpointSeen | ev.SaveFailed):
                saved = [] if saved and body.step < saved[-1] else saved
                saved.append(body.step)
                if len(saved) > 1:
                    told.pop()
                    sentence = _checkpoints(saved, body)
            told.append(f"{at}Z  {_layout(body, localize(sentence, language))}")
    return told


def _replayed(history: History, event: ev.Event) -> History:
    """The events may be the tail of a journal, which begins within an attempt."""
    event = replace(event, epoch=0)  # one that was recorded late stands before those of earlier epochs
    if not history.attempts and (attempt := getattr(event.body, "attempt", 0)):
        history = apply(history, replace(event, body=ev.AttemptIntended(attempt=attempt, tag="", reason="")))
    return apply(history, event)


def in_context(body: ev.Body, history: History, *, counted: bool) -> str:
    """The sentence of an event whose meaning depends on earlier ones; "" for the others."""
    if isinstance(body, ev.Recovered):
        cost = fault_cost(body, history)
        body = replace(body, restart_s=cost.restart_s)
        sentence = DESCRIPTIONS[ev.Recovered](body)
        if not (counted or body.repeated_steps):
            sentence = Message("event.recovered_unreported", **vars(body))
        code = "event.lost_at_least" if cost.repeated_s is None else "event.lost"
        return join(
            [sentence, Message(code, seconds=seconds_lost(cost)), other_waits(cost.queue_s, body.suspended_s)]
        )
    if isinstance(body, ev.AttemptEnded) and _exit_was_requested(body, history):
        return because(Message("timeline.ended_as_requested", attempt=body.attempt), body.reason)
    completed = history.state is RunState.COMPLETED
    if isinstance(body, ev.AttemptEnded) and completed and body.job_state == JobState.ENDED_FAILED:
        # Slurm reports OUT_OF_MEMORY for a job that has recovered from an OOM kill and exited with 0.
        return because(Message("timeline.ended_after_completion", attempt=body.attempt), body.reason)
    return ""


def _exit_was_requested(body: ev.AttemptEnded, history: History) -> bool:
    """Agents that are told to stop exit with a non-zero code, which is then no failure."""
    attempt = history.attempt(body.attempt)
    if attempt is not None and body.job_state == JobState.GONE:  # or it only waits for a lost node
        return attempt.cancel is not None
    if attempt is None or body.job_state != JobState.ENDED_FAILED:
        return False
    failed = attempt.newest is not None and attempt.newest.failure is not None
    return attempt.cancel is not None or (
        history.state in {RunState.PAUSED, RunState.CANCELLED} and not failed
    )


@dataclass
class _Suspensions:
    """Merges consecutive suspensions into one line; gang scheduling causes one a minute."""

    first_line: int | None = None
    count: int = 0
    seconds: float = 0.0

    def merged(self, body: ev.Body, told: list[str]) -> str:
        """When the second or a later one ends, removes their lines from `told` and returns one sentence for all."""
        if isinstance(body, ev.SuspensionEnded) and body.suspended_s and self.first_line is not None:
            self.count, self.seconds = self.count + 1, self.seconds + body.suspended_s
            if self.count > 1:
                del told[self.first_line :]
                return Message("timeline.suspensions", count=self.count, suspended_s=self.seconds)
        elif not isinstance(body, ev.JobSuspended):
            self.first_line = None
        elif self.first_line is None:
            self.first_line, self.count, self.seconds = len(told), 0, 0.0
        return ""


def _without(body: ev.Body, known: str) -> ev.Body:
    """The event without a reason that was said just before."""
    follows = (
        ev.StateChanged | ev.GenerationIntended | ev.AttemptIntended | ev.AttemptEnded | ev.CancelIntended
    )
    return replace(body, reason=without(body.reason, {known})) if isinstance(body, follows) else body


def _checkpoints(steps: Sequence[int], newest: ev.CheckpointSeen | ev.SaveFailed) -> str:
    span = {"count": len(steps), "first": steps[0], "last": steps[-1]}
    if isinstance(newest, ev.SaveFailed):
        return Message("event.saves_failed", reason=newest.reason, **span)
    return Message("event.checkpoints" if newest.step_known else "signals.checkpoints_event", **span)


def _layout(body: ev.Body, sentence: str) -> str:
    """One line, whatever other programs wrote; only the summary of a dump or profile has indented lines below."""
    lines = sentence.splitlines() if isinstance(body, ev.EvidenceKept | ev.ProfileKept) else [sentence]
    return "\n    ".join(one_line(line, _SAID_BYTES) for line in lines if line)


@dataclass(frozen=True, kw_only=True)
class _Fates:
    """What became of the alerts. `left`: ids of those that were sent; `refused`: id → why it could never be."""

    left: frozenset[str]
    refused: Mapping[str, str]
    failed: frozenset[tuple[str, str]]  # at least once; by id and receiver

    def description(self, body: ev.Body) -> Callable[[Any], str] | None:
        """A delivery has a line of its own only after a failure."""
        if isinstance(body, ev.AlertDelivered) and any(
            (name, body.receiver) in self.failed for name in (body.id, *body.also)
        ):
            return lambda _: Message("event.delivered_late")
        return self.told if isinstance(body, ev.AlertQueued) else DESCRIPTIONS.get(type(body))

    def told(self, body: Any) -> str:  # an AlertQueued
        """Whether the alert was sent, and if not, why."""
        title = bilingual(*(_OF_RUN.sub("", body.title.get(lang) or body.key) for lang in ("en", "zh")))
        severity = label("severity", body.severity)
        if body.id in self.left:
            return Message("event.alert_sent", severity=severity, title=title)
        if body.receivers and body.id not in self.refused:
            return Message("event.alert_pending", severity=severity, title=title)
        reason = self.refused.get(body.id) or Message("event.no_receiver", severity=severity)
        return Message("event.alert_not_sent", severity=severity, title=title, reason=reason)


def _fates(bodies: Iterable[ev.Body]) -> _Fates:
    sent: dict[tuple[str, str], bool] = {}  # by id and receiver; a try counts until its failure is known
    failed: set[tuple[str, str]] = set()
    refused: dict[str, str] = {}
    for body in bodies:
        if not isinstance(body, ev.AlertTried | ev.AlertDelivered | ev.AlertFailed):
            continue
        for name in (body.id, *body.also):
            sent[name, body.receiver] = not isinstance(body, ev.AlertFailed)
            if isinstance(body, ev.AlertFailed):
                failed.add((name, body.receiver))
                refused |= {name: one_line(body.reason, _SAID_BYTES)} if body.permanent else {}
    left = frozenset(name for (name, _), outcome in sent.items() if outcome)
    refused = {name: why for name, why in refused.items() if name not in left}
    return _Fates(left=left, refused=refused, failed=frozenset(failed))


def that_count(events: Iterable[ev.Event], refused: Container[str]) -> Iterator[ev.Event]:
    """Without what an overtaken supervisor wrote, what is said elsewhere, and a supervisor that was there before.

    `refused`: alerts whose failure is said where they were queued.
    """
    epoch, watching = 0, None
    for event in events:
        if event.epoch < epoch:
            continue
        epoch = event.epoch
        if isinstance(event.body, ev.AlertFailed) and event.body.id in refused:
            continue  # said where it was queued
        if isinstance(event.body, ev.SupervisorStarted):
            if (event.body.host, event.body.pid) == watching:
                continue  # it looks at a run that is over when somebody asks for something
            watching = (event.body.host, event.body.pid)
        yield event


def passed_over(events: Iterable[ev.Event]) -> Mapping[int, int]:
    """Number of each resume → step of the newer checkpoint that it did without, though nobody had told it to."""
    found: dict[int, int] = {}
    newest, bound = -1, -1
    for event in events:
        match event.body:
            case ev.CheckpointSeen(step=step):
                newest = step
            case ev.BoundsSet(max_step=step):
                bound = step
            case ev.GenerationResumed(step=step):
                if 0 < step < newest and not step <= bound < newest:
                    found[event.seq] = newest
                newest = min(newest, step)
            case _:
                pass
    return found
