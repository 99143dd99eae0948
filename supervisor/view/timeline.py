"""The timeline of a run: one sentence per event, with its time and reason."""

import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import Any

from contract.journaling import events as ev
from supervisor.core.messages.events import TELLERS, say
from supervisor.core.messages.labels import SEVERITIES, word
from supervisor.core.messages.legacy import chinese, failures_in_chinese
from supervisor.core.messages.truncate import one_line

_SAID = frozenset({"reason", "outcome"})
_SAID_BYTES = 4000
_OF_RUN = re.compile(r"\A(\[[^\]]*\] |【[^】]*】)(?=.)")  # with which every alert begins


def story(events: Iterable[ev.Event], language: str = "en") -> list[str]:
    """Sentences in the order of the journal. Events that explain nothing to people are left out.

    Checkpoints with nothing between them are one sentence: a run of weeks has thousands, and they would hide the rest.
    What failed is said once, not again with everything that follows from it.
    """
    told: list[str] = []
    known = ""  # the reason of the newest failure
    saved: list[int] = []  # steps in the last sentence, if it is one of checkpoints, seen or not written
    kind: type[ev.Body] | None = None  # which of the two
    events = tuple(events)
    failures = failures_in_chinese(event.body for event in events) if language == "zh" else {}
    fates, passed = _fates(event.body for event in events), passed_over(events)
    for event in that_count(events, fates.refused):
        tell = fates.told if isinstance(event.body, ev.AlertQueued) else TELLERS.get(type(event.body))
        if tell is not None:
            at = datetime.fromtimestamp(event.time, UTC).strftime("%Y-%m-%d %H:%M:%S")
            known = event.body.reason if isinstance(event.body, ev.Judged) else known
            body = _on_one_line(_without(event.body, known))
            body = _in_chinese(body, failures) if language == "zh" else body
            sentence = tell(body, language) + _remark(passed.get(event.seq), language)
            saved, kind = (saved if type(body) is kind else []), type(body)
            if isinstance(body, ev.CheckpointSeen | ev.SaveFailed):
                saved.append(body.step)
                if len(saved) > 1:
                    told.pop()
                    sentence = _checkpoints(saved, body, language)
            told.append(f"{at}Z  {sentence}")
    return told


def _without(body: ev.Body, known: str) -> ev.Body:
    """The event without a reason that was said just before."""
    if (
        isinstance(body, ev.StateChanged | ev.GenerationIntended | ev.AttemptIntended)
        and body.reason == known
    ):
        return replace(body, reason="")
    return body


def _remark(passed: int | None, language: str) -> str:
    if passed is None:
        return ""
    return say(
        language,
        f"；第 {passed} 步的检查点不可用（原因见 ciuic checkpoints RUN --verify）",
        f"; the checkpoint of step {passed} could not be used (`ciuic checkpoints RUN --verify` says why)",
    )


def _checkpoints(steps: Sequence[int], newest: ev.CheckpointSeen | ev.SaveFailed, language: str) -> str:
    if isinstance(newest, ev.SaveFailed):
        return say(
            language,
            f"{len(steps)} 个检查点没有写成（第 {steps[0]} 至 {steps[-1]} 步），训练继续；最近一次：{newest.reason}",
            f"{len(steps)} checkpoints were not written, at steps {steps[0]} to {steps[-1]}, training goes on; the newest:"
            f" {newest.reason}",
        )
    return say(
        language,
        f"检查点：{len(steps)} 个，第 {steps[0]} 至 {steps[-1]} 步",
        f"{len(steps)} checkpoints, at steps {steps[0]} to {steps[-1]}",
    )


def _on_one_line(body: ev.Body) -> ev.Body:
    """The event with what others said (sbatch, a program, a file system) on one line, however they said it."""
    said = {item.name: getattr(body, item.name) for item in fields(body) if item.name in _SAID}
    return replace(body, **{name: one_line(words, _SAID_BYTES) for name, words in said.items()})


def _in_chinese(body: ev.Body, failures: Mapping[str, str]) -> ev.Body:
    """The event with its reason in Chinese. A failure has its own words."""
    if isinstance(body, ev.Judged):
        return body
    known = {item.name for item in fields(body)} & _SAID
    return replace(body, **{name: chinese(getattr(body, name), failures) for name in known})


@dataclass(frozen=True, kw_only=True)
class _Fates:
    """What became of the alerts. `left`: ids of those that were sent; `refused`: id → why it could never be."""

    left: frozenset[str]
    refused: Mapping[str, str]

    def told(self, body: Any, language: str) -> str:  # an AlertQueued
        """Whether people were told this, and if not, why."""
        title, level = body.title.get(language) or body.key, word(SEVERITIES, body.severity, language)
        title = _OF_RUN.sub("", title)  # whose story it is stands above
        if body.id in self.left:
            return say(language, f"通知（{level}）：{title}", f"told ({body.severity}): {title}")
        if body.receivers and body.id not in self.refused:
            return say(language, f"待通知（{level}）：{title}", f"to be told ({body.severity}): {title}")
        why = self.refused.get(body.id) or f"no receiver is configured for {body.severity} messages"
        if language == "zh":
            why = chinese(why, {})
        return say(
            language,
            f"未通知（{level}）：{title}；{why}",
            f"not told ({body.severity}): {title}; {why}",
        )


def _fates(bodies: Iterable[ev.Body]) -> _Fates:
    left: set[str] = set()
    refused: dict[str, str] = {}
    for body in bodies:
        match body:
            case ev.AlertTried() | ev.AlertDelivered():
                left |= {body.id, *body.also}
            case ev.AlertFailed(permanent=True):
                refused |= dict.fromkeys((body.id, *body.also), one_line(body.reason, _SAID_BYTES))
            case _:
                pass
    return _Fates(
        left=frozenset(left), refused={name: why for name, why in refused.items() if name not in left}
    )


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
