"""OpenAI and ShareGPT messages, normalized to the form that chat templates read."""

import json
import re
from dataclasses import dataclass, field
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import RecordError
from ciuic.trainer.data.ingest.literals import from_cell, from_json

ChatMessage = dict[str, Any]
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking", "think", "complex_cot", "cot")
_REASONING_MODES = frozenset(
    {"", "on", "off", "low", "medium", "high", "none", "true", "false"}
)  # not thoughts
_LOSS_SWITCHES = ("weight", "loss", "train", "training", "loss_mask")
_CALL_KEYS = frozenset({"role", "tool_calls"})
_TEXT_PARTS = ("text", "input_text", "output_text")
_THINKING_PARTS = ("thinking", "reasoning")
_THINK_BLOCK = re.compile(r"\s*<think>(.*?)</think>", re.DOTALL)
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(
        ("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "chatbot", "model", "ai"), "assistant"
    ),
    **dict.fromkeys(
        ("tool", "function", "observation", "ipython", "tool_response", "function_response"), "tool"
    ),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Conversation:
    """Messages have `role` and a string `content`; an assistant message with `weight` 0 gets no loss."""

    messages: list[ChatMessage]
    tools: list[Any] = field(default_factory=list)

    @property
    def has_answer(self) -> bool:
        return any(message["role"] == "assistant" for message in self.messages)

    @property
    def has_empty_message(self) -> bool:
        """Whether a question or an answer is missing."""
        return any(
            not each["content"] and each["role"] in {"user", "assistant"} and "tool_calls" not in each
            for each in self.messages
        )

    def __len__(self) -> int:
        """Characters of text."""
        return sum(len(each["content"]) + len(each.get("reasoning_content", "")) for each in self.messages)


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and (
        ("role" in value and "content" in value) or ("from" in value and "value" in value)
    )


def is_call(turn: Any) -> bool:
    """Whether the turn is a tool call under a role of its own."""
    return _ROLES.get(str(turn.get("role") or turn.get("from")).strip().lower()) == "call"


def as_text(value: Any, name: str) -> str:
    """A string, a number, or a list of text parts."""
    if isinstance(value, str):
        return value
    if value is None or value != value:  # noqa: PLR0124 - pandas writes NaN for an empty cell
        return ""
    if isinstance(value, int | float):
        return json.dumps(value)
    if not _is_parts(value):
        raise RecordError(Message("prepare.not_text", field=name, kind=type(value).__name__))
    for kind in (str(part.get("type") or "text") for part in value):
        if kind not in _TEXT_PARTS:
            raise RecordError(Message("prepare.unsupported_part", kind=repr(kind[:40])))
    if not all("text" in part for part in value):
        raise RecordError(Message("prepare.not_text", field=name, kind="list"))
    return "".join(as_text(part["text"], name) for part in value)


def _is_parts(value: Any) -> bool:
    return isinstance(value, list) and all(
        isinstance(part, dict) and ("type" in part or part.keys() == {"text"}) for part in value
    )


def as_json_text(value: Any) -> str:
    """Like `as_text`, but other lists and objects become JSON."""
    if isinstance(value, list) and value and _is_parts(value) and value[0].get("type") in _TEXT_PARTS:
        return as_text(value, "content")
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    return as_text(value, "content")


def is_false(value: Any) -> bool:
    """A boolean false, also as the text of a CSV cell."""
    return value is False or (isinstance(value, str) and value.lower() == "false")


def as_list(value: Any, name: str) -> list[Any]:
    """A list, also when it is stored as text, as in a CSV cell."""
    if isinstance(value, str):
        value = from_cell(value.strip())
    if isinstance(value, list):
        return value
    if not value or value != value:  # noqa: PLR0124 - pandas writes NaN for an empty cell
        return []
    if not isinstance(value, dict):
        raise RecordError(Message("prepare.not_list", field=name, kind=type(value).__name__))
    return [value]


def as_messages(value: Any) -> list[Any]:
    """The messages in a field that could as well hold text; none if it does."""
    if isinstance(value, str):
        value = from_cell(value) if value.startswith(("[{", "[\n")) else None
    turns = [value] if isinstance(value, dict) else value
    first = turns[0] if isinstance(turns, list) and turns else None
    return turns if is_message(first) or (isinstance(first, dict) and first.keys() >= _CALL_KEYS) else []


def parse_message(turn: Any) -> ChatMessage:
    if not isinstance(turn, dict) or not (speaker := turn.get("role") or turn.get("from")):
        raise RecordError(Message("prepare.message_fields"))
    role = _ROLES.get(str(speaker).strip().lower())
    if role is None:
        raise RecordError(Message("prepare.unknown_role", role=repr(str(speaker)[:40])))
    content = turn.get("content")
    if content is None:
        content = turn.get("value", turn.get("text"))
    has_calls = turn.get("tool_calls") or turn.get("function_call")
    if content is None and not has_calls and (role != "system" or sum(map(bool, turn.values())) > 1):
        is_null = turn.keys() & {"content", "value", "text"}
        raise RecordError(Message("prepare.null_content" if is_null else "prepare.message_fields", role=role))
    if role in {"assistant", "call"}:
        message = _assistant_message(turn, content, role == "call")
    else:
        message = {
            "role": role,
            "content": as_json_text(content) if role == "tool" else as_text(content, "content"),
        }
    for key in ("name", "tool_call_id"):
        if turn.get(key) is not None:
            message[key] = turn[key]
    return message


def _assistant_message(turn: ChatMessage, content: Any, is_call: bool) -> ChatMessage:
    if len(turn) == 2 and isinstance(content, str) and not is_call:
        return {"role": "assistant", "content": content}
    calls = turn.get("tool_calls") or turn.get("function_call")
    thoughts = [turn.get(key) for key in REASONING_KEYS]
    if is_call:
        content, calls = "", content
        if isinstance(calls, str) and (block := _THINK_BLOCK.match(calls)):
            thoughts, calls = [block[1].strip()], calls[block.end() :]
    elif isinstance(content, list) and _is_parts(content):
        parts = [part for part in content if part.get("type") in _THINKING_PARTS]
        thoughts.append(
            "".join(as_text(part.get(part["type"], part.get("text")), "content") for part in parts)
        )
        content = [part for part in content if part not in parts]
    message: ChatMessage = {"role": "assistant", "content": as_text(content, "content")}
    if not has_loss(turn):
        message["weight"] = 0
    for thought in thoughts:
        if isinstance(thought, str) and thought.strip().lower() not in _REASONING_MODES:
            message.setdefault("reasoning_content", thought)
    if calls := as_list(calls, "tool_calls"):
        message["tool_calls"] = [_parse_call(call) for call in calls]
    return message


def has_loss(turn: dict[str, Any]) -> bool:
    """False if a key such as `weight` excludes the turn's answer from training."""
    return all(_is_on(turn[key], key) for key in _LOSS_SWITCHES if key in turn)


def _is_on(switch: Any, name: str) -> bool:
    value = from_json(switch.lower()) if isinstance(switch, str) else switch
    if value not in (0, 1, None, ""):
        raise RecordError(Message("prepare.weight", field=name, value=repr(switch)[:40]))
    return bool(value != 0)


def _parse_call(call: Any) -> dict[str, Any]:
    call = _as_function(call)
    arguments = call["function"].get("arguments", call["function"].get("parameters"))
    return {**call, "function": {"name": call["function"]["name"], "arguments": from_json(arguments or {})}}


def parse_tools(value: Any) -> list[Any]:
    return [_as_function(tool) for tool in as_list(value, "tools")]


def _as_function(value: Any) -> dict[str, Any]:
    value = from_json(value)
    entry = value if isinstance(value, dict) and "function" in value else {"function": value}
    if not isinstance(entry["function"], dict) or not isinstance(entry["function"].get("name"), str):
        raise RecordError(Message("prepare.tool_name"))
    return {"type": "function", **entry}
