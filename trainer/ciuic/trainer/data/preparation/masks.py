"""The supervised spans of a rendered conversation: what the assistant generates, through its end-of-turn token."""

from itertools import pairwise
from os.path import commonprefix
from typing import Any

from ciuic.trainer.data.ingest.errors import RecordError
from ciuic.trainer.data.ingest.messages import Conversation
from ciuic.trainer.data.preparation.anchors import (
    Anchored,
    redundant_think_tags,
    render_anchored,
    strip_anchors,
)
from ciuic.trainer.data.preparation.template import ChatTemplate, Span, without_prefill

_TAIL_CHARACTERS = 48


def render_with_spans(template: ChatTemplate, conversation: Conversation) -> tuple[str, list[Span]]:
    """(text, supervised character spans in order)."""
    anchored = render_anchored(template, conversation)
    text, tools = anchored.text, conversation.tools
    targets = [
        span for number, span in anchored.turns.items() if anchored.messages[number].get("weight") != 0
    ]
    spans = []
    if template.has_markers and len(targets) == len(anchored.turns) > 0:
        spans = [
            (start, _close(template, text, end))
            for start, end in template.marked_spans(anchored.messages, tools)
        ]
    # transformers misplaces generation blocks that are inside a macro, and some templates leave reasoning outside them.
    anchors = [position for first, last in targets for position in (anchored.next_anchor(first), last - 1)]
    if not all(any(start <= position < end for start, end in spans) for position in anchors):
        spans = _infer_spans(template, anchored, tools)
    if spans and not template.endings and not text[spans[-1][1] :].strip():
        text = text[: spans[-1][1]] + template.eos  # without an end token the model would never stop
        spans[-1] = spans[-1][0], len(text)
    return _clean(text, spans)


def _close(template: ChatTemplate, text: str, end: int) -> int:
    """Extend a span over the end-of-turn token, if only white space or the end of a think block precedes it."""
    for ending in map(str.lstrip, template.endings):
        position = text.find(ending, end)
        if position >= 0 and strip_anchors(text[end:position]).strip() in {"", "</think>"}:
            return position + len(ending)
    return end


def _infer_spans(template: ChatTemplate, anchored: Anchored, tools: list[Any]) -> list[Span]:
    spans: list[Span] = []
    previous = 0
    for number, (_, last) in anchored.turns.items():
        message = anchored.messages[number]
        start = _start(template, anchored, tools, number, previous)
        previous = _close(template, anchored.text, last)
        if "tool_calls" in message and previous == last:
            previous = _end_of_calls(template, anchored, tools, number)
        if message.get("weight") != 0:
            spans.append((start, previous))
    return spans


def _start(template: ChatTemplate, anchored: Anchored, tools: list[Any], number: int, previous: int) -> int:
    """Where generation begins: after the generation prompt, and at the latest at the message's own text."""
    first = anchored.turns[number][0]
    headers = template.headers
    if not number or anchored.messages[number - 1]["role"] != "user":
        headers = _prompt_tails(template, anchored, tools, number)
    ends = [
        position + len(header)
        for header in headers
        if (position := anchored.text.rfind(header, max(previous - len(header), 0), first)) >= 0
    ]
    return max(ends, default=first)


def _prompt_tails(template: ChatTemplate, anchored: Anchored, tools: list[Any], number: int) -> list[str]:
    """Ends of the generation prompt for a message. Its beginning may be rendered differently in the full text."""
    if not number or not template.has_prompt:
        return []
    try:
        prompt = template.render(anchored.messages[:number], tools, prompt=True)
    except RecordError:  # some templates insist on a user message
        return []
    return [text[-_TAIL_CHARACTERS:] for text in (prompt, without_prefill(prompt))]


def _end_of_calls(template: ChatTemplate, anchored: Anchored, tools: list[Any], number: int) -> int:
    """Tool calls end where the rendering would end if this message were the last."""
    last = anchored.turns[number][1]
    anchor = anchored.last_anchor(number)
    tail = template.render(anchored.messages[: number + 1], tools).partition(anchor)[2]
    shared = commonprefix([tail, anchored.text[last : last + len(tail)]])  # noqa: RUF071 - not paths
    ends = [shared.rindex(ending) + len(ending) for ending in template.endings if ending in shared]
    return last + max(ends, default=len(shared.rstrip()))


def _clean(text: str, spans: list[Span]) -> tuple[str, list[Span]]:
    """Remove anchors and redundant think tags, and move the spans accordingly."""
    redundant = redundant_think_tags(text)
    edges = sorted({0, len(text)}.union(*spans, *redundant))
    pieces, moved = [], {0: 0}
    for start, end in pairwise(edges):
        removed = any(low <= start < high for low, high in redundant)
        pieces.append("" if removed else strip_anchors(text[start:end]))
        moved[end] = moved[start] + len(pieces[-1])
    return "".join(pieces), [(moved[start], moved[end]) for start, end in spans if moved[start] < moved[end]]
