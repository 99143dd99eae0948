"""OpenAI and ShareGPT messages, normalized to the form that chat templates read."""

import ast
import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from contract.messages import Message
from trainer.data.ingest.errors import RecordError

ChatMessage = dict[str, Any]
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking", "complex_cot", "cot")
_LOSS_SWITCHES = ("loss", "train", "training", "loss_mask")  # other trainers' names for `weight`
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "model"), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "tool_response"), "tool"),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Conversation:
    """Messages have `role` and a string `content`; an assistant message with `weight` 0 gets no loss."""

    messages: list[ChatMessage]
    tools: list[Any] = field(default_factory=list)

    def __len__(self) -> int:
        """Characters of text."""
        return sum(len(each["content"]) + len(each.get("reasoning_content", "")) for each in self.messages)


def as_text(value: Any, name: str) -> str:
    """A string, a number, or a list of text parts."""
    if isinstance(value, str):
        return value
    if value is None or value != value:  # noqa: PLR0124 - pandas writes NaN for an empty cell
        return ""
    if isinstance(value, int | float):
        return json.dumps(value)
    if isinstance(value, list) and all(isinstance(part, dict) and "text" in part for part in value):
        return "".join(as_text(part["text"], name) for part in value)
    if isinstance(value, list) and all(isinstance(part, dict) and "type" in part for part in value):
        raise RecordError(Message("prepare.multimodal"))
    raise RecordError(Message("prepare.not_text", field=name, kind=type(value).__name__))


def is_false(value: Any) -> bool:
    """A boolean false, also as the text of a CSV cell."""
    return value is False or (isinstance(value, str) and value.lower() == "false")


def as_list(value: Any, name: str) -> list[Any]:
    """A list, also when it is stored as a JSON string, as in a CSV cell."""
    value = _from_json(value) or []
    if isinstance(value, str):  # pandas writes lists as Python literals; parsing one runs no code
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            value = ast.literal_eval(value)
    if not isinstance(value, list | dict):
        raise RecordError(Message("prepare.not_list", field=name, kind=type(value).__name__))
    return value if isinstance(value, list) else [value]


def _from_json(value: Any) -> Any:
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


def parse_message(turn: Any) -> ChatMessage:
    if not isinstance(turn, dict) or not (turn.get("role") or turn.get("from")):
        raise RecordError(Message("prepare.message_fields"))
    speaker = str(turn.get("role") or turn.get("from"))
    role = _ROLES.get(speaker.strip().lower())
    if role is None:
        raise RecordError(Message("prepare.unknown_role", role=repr(speaker[:40])))
    content = turn.get("content", turn.get("value", turn.get("text")))
    calls = turn.get("tool_calls") or turn.get("function_call")
    if content is None and role in {"system", "user"}:
        raise RecordError(Message("prepare.message_fields"))
    if role == "call":
        role, content, calls = "assistant", "", content
    if role == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False, default=str)
    message = {"role": role, "content": as_text(content, "content")}
    message |= {key: turn[key] for key in ("name", "tool_call_id", "weight") if turn.get(key) is not None}
    return message | _assistant_fields(turn, calls) if role == "assistant" else message


def _assistant_fields(turn: ChatMessage, calls: Any) -> ChatMessage:
    fields: ChatMessage = {}
    if any(turn.get(key) == 0 or is_false(turn.get(key)) for key in _LOSS_SWITCHES):
        fields["weight"] = 0
    for key in REASONING_KEYS:
        if isinstance(turn.get(key), str) and turn[key].strip():
            fields.setdefault("reasoning_content", turn[key])
    if calls := as_list(calls, "tool_calls"):
        fields["tool_calls"] = [_parse_call(call) for call in calls]
    return fields


def _parse_call(call: Any) -> dict[str, Any]:
    call = _as_function(call)
    arguments = call["function"].get("arguments", call["function"].get("parameters"))
    return {**call, "function": {"name": call["function"]["name"], "arguments": _from_json(arguments or {})}}


def parse_tools(value: Any) -> list[Any]:
    return [_as_function(tool) for tool in as_list(value, "tools")]


def _as_function(value: Any) -> dict[str, Any]:
    value = _from_json(value)
    entry = value if isinstance(value, dict) and "function" in value else {"function": value}
    if not isinstance(entry["function"], dict) or not isinstance(entry["function"].get("name"), str):
        raise RecordError(Message("prepare.tool_name"))
    return {"type": "function", **entry}
