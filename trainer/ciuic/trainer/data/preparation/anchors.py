"""Renders a conversation with anchors in its assistant messages, which show where the template put each one.

Searching for the content instead would fail when a user quotes it or the template trims it. Comparing renderings of
growing prefixes would fail on templates that rewrite earlier turns. Anchors also reveal what a template drops.
"""

import json
import re
from dataclasses import dataclass
from itertools import product

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import RecordError
from ciuic.trainer.data.ingest.messages import ChatMessage, Conversation
from ciuic.trainer.data.preparation.template import ChatTemplate, Span

# Anchors are made of Unicode noncharacters, which are reserved for use inside programs.
_ANCHOR = re.compile("\ufdd0(\\d+):\\w+\ufdd1")
_THINK_END = "</think>"
_DISGUISE = "\ufdd0\ufdd1"  # inside a think tag, hides it from the template
_THINK_BLOCK = re.compile(r"(\s*<think>)(.*?)</think>(.*)", re.DOTALL)
_REDUNDANT_THINK = re.compile(
    rf"</?think>(?:\s|</think>)*(?=(?:{_ANCHOR.pattern})?<(?:{_DISGUISE})?think>\s*\ufdd0)"
)
_OWN_THINK = re.compile(rf"<(?:{_DISGUISE})?think>\s*\Z")


@dataclass(frozen=True, kw_only=True)
class Anchored:
    """`text` is the rendering of `messages`; `turns` has the span from first to last anchor by message index."""

    messages: list[ChatMessage]
    text: str
    turns: dict[int, Span]

    def next_anchor(self, position: int) -> int:
        return next(_ANCHOR.finditer(self.text, position)).start()

    def last_anchor(self, number: int) -> str:
        return list(_ANCHOR.finditer(self.text, *self.turns[number]))[-1][0]


def render_anchored(template: ChatTemplate, conversation: Conversation) -> Anchored:
    """Render without losing anything.

    Raises:
        RecordError: the template rejects the conversation or drops a part of it.
    """
    errors = []
    # Templates disagree on whether arguments are a JSON string, and on whether no content is "" or None.
    for as_string, empty in product((False, True), ("", None)):
        try:
            return _render(template, conversation, as_string, empty)
        except RecordError as error:
            errors.append(error)
        if not any("tool_calls" in message for message in conversation.messages):
            break
    raise errors[0]


def strip_anchors(text: str) -> str:
    return _ANCHOR.sub("", text).replace(_DISGUISE, "") if "\ufdd0" in text else text


def redundant_think_tags(text: str) -> list[Span]:
    """Empty think blocks that a template put in front of a message that brings its own."""
    return [found.span() for found in _REDUNDANT_THINK.finditer(text)] if "think>" in text else []


def _render(
    template: ChatTemplate, conversation: Conversation, as_string: bool, empty: str | None
) -> Anchored:
    messages = [
        _anchor_message(message, number, as_string, empty) if message["role"] == "assistant" else message
        for number, message in enumerate(conversation.messages)
    ]
    text = template.render(messages, conversation.tools)
    if dropped := _dropped(messages, text):
        for number in dropped:
            messages[number] = _protect_reasoning(messages[number])
        text = template.render(messages, conversation.tools)
        dropped = _dropped(messages, text)
    if dropped := dropped or _dropped_context(template, messages, conversation, text):
        role = "tool_calls" if "tool_calls" in messages[dropped[0]] else messages[dropped[0]]["role"]
        raise RecordError(Message("prepare.template_drops_message", number=dropped[0] + 1, role=role))
    return Anchored(messages=messages, text=text, turns=_turns(text))


def _anchor(number: int, label: str) -> str:
    return f"\ufdd0{number}:{label}\ufdd1"


def _enclose(text: str, number: int, label: str) -> str:
    """Anchors go inside the outer white space, which the template may trim."""
    core = text.strip()
    return (
        text.replace(core, _anchor(number, label) + core + _anchor(number, f"{label}_end"), 1)
        if core
        else text
    )


def _anchor_message(message: ChatMessage, number: int, as_string: bool, empty: str | None) -> ChatMessage:
    result = dict(message)
    content, reasoning = message["content"], result.pop("reasoning_content", "")
    block = _THINK_BLOCK.fullmatch(content)
    if block and (block[2].strip() or not reasoning):  # some data sets store the reasoning in both places
        inside = _enclose(block[2], number, "think")
        if not inside.strip():
            inside = inside[:1] + _anchor(number, "think") + inside[1:]
        result["content"] = f"{block[1]}{inside}{_THINK_END}{_enclose(block[3], number, 'text')}"
    else:
        result["content"] = _enclose(block[3].lstrip() if block else content, number, "text")
        if reasoning:
            result["reasoning_content"] = _enclose(reasoning, number, "think")
    if "tool_calls" in message:
        result |= {"content": result["content"] or empty, "tool_calls": []}
        for position, call in enumerate(message["tool_calls"]):
            name, arguments = call["function"]["name"], call["function"]["arguments"]
            if as_string and not isinstance(arguments, str):
                arguments = json.dumps(arguments, ensure_ascii=False, default=str)
            function = {"name": _enclose(name, number, f"call{position}"), "arguments": arguments}
            result["tool_calls"].append({**call, "function": function})
    return result


def _protect_reasoning(message: ChatMessage) -> ChatMessage:
    """Move the reasoning into the content, where the template cannot recognize and remove it."""
    result = dict(message)
    if reasoning := result.pop("reasoning_content", ""):
        result["content"] = f"<think>\n{reasoning.strip()}\n{_THINK_END}\n\n{result['content'] or ''}"
    if result["content"]:
        result["content"] = re.sub("<(?=/?think>)", f"<{_DISGUISE}", result["content"])
    return result


def _dropped(messages: list[ChatMessage], text: str) -> list[int]:
    """Indices of assistant messages with an anchor that is not in the text."""
    present = {found[0] for found in _ANCHOR.finditer(text)}
    dropped = []
    for number, message in enumerate(messages):
        if message["role"] == "assistant":
            names = (call["function"]["name"] for call in message.get("tool_calls", ()))
            given = "".join((message["content"] or "", message.get("reasoning_content", ""), *names))
            if any(found[0] not in present for found in _ANCHOR.finditer(given)):
                dropped.append(number)
    return dropped


def _dropped_context(
    template: ChatTemplate, messages: list[ChatMessage], conversation: Conversation, text: str
) -> list[int]:
    """Indices of other messages that the template ignores, as opposed to escaping or editing them."""
    suspects = {
        number: {**message, "content": f"Probe{number}text"}
        for number, message in enumerate(messages)
        if message["role"] == "tool"
        or (message["role"] != "assistant" and message["content"].strip() not in text)
    }
    if not suspects:
        return []
    probe = template.render([suspects.get(*entry) for entry in enumerate(messages)], conversation.tools)
    return [number for number, message in suspects.items() if message["content"] not in probe]


def _turns(text: str) -> dict[int, Span]:
    turns: dict[int, Span] = {}
    seen = set()
    for found in _ANCHOR.finditer(text):
        if found[0] in seen:  # a tool response can repeat the name of the call
            continue
        seen.add(found[0])
        number, start = int(found[1]), found.start()
        if number in turns:
            start = turns[number][0]
        elif ":think" in found[0] and (tag := _OWN_THINK.search(text, max(start - 64, 0), start)):
            start = tag.start()
        turns[number] = start, found.end()
    return turns
