"""Record layouts, detected from the keys: a text field, messages, ShareGPT, Alpaca or prompt/completion."""

from collections.abc import Mapping
from itertools import product
from typing import Any

from contract.messages import Message
from trainer.data.ingest.errors import RecordError
from trainer.data.ingest.messages import (
    REASONING_KEYS,
    ChatMessage,
    Conversation,
    as_list,
    as_text,
    is_false,
    parse_message,
    parse_tools,
)

# In order of precedence: Alpaca sets often carry a pre-rendered `text` as well.
_CHATS = (("messages",), ("conversations",), ("conversation",))
_PROMPTS = ("instruction", "prompt", "question", "query", "problem", "input", "问题")
_ANSWERS = ("solution", "response", "answer", "output", "completion", "target", "content", "回答", "答案")
_LAYOUTS = (
    *_CHATS,
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("text",),
    *product(_PROMPTS, _ANSWERS),
    ("content",),
    ("raw_content",),
    ("document",),
    ("body",),
    ("文本",),
    ("正文",),
    ("内容",),
)


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and (
        value.keys() >= {"role", "content"} or value.keys() >= {"from", "value"}
    )


def has_layout(record: Mapping[str, Any]) -> bool:
    return bool(_detect(_fields(record)))


def parse_record(record: Any, text_field: str) -> tuple[str, str | Conversation]:
    """(the keys that were read, the text or conversation).

    Raises:
        RecordError: the layout is unknown, or a value does not fit it.
    """
    if isinstance(record, list) and record and is_message(record[0]):
        record = {"messages": record}
    elif isinstance(record, str):
        return "text", record
    if not isinstance(record, dict):
        raise RecordError(Message("prepare.not_object", kind=type(record).__name__))
    if text_field:
        return text_field, _document(_lookup(record, text_field), text_field)
    fields = _fields(record)
    if fields.get("chosen") and fields.get("rejected"):
        raise RecordError(Message("prepare.preference_data"))
    layout = () if is_message(record) else _detect(fields)
    if not layout:
        raise RecordError(Message("prepare.unknown_layout", names=_names(record)))
    if len(layout) == 1 and layout not in _CHATS:
        return layout[0], _document(fields[layout[0]], layout[0])
    return "/".join(layout), _conversation(fields, layout)


def unused_fields(record: Any, layout: str, value: str | Conversation) -> list[str]:
    """Keys of a record that `parse_record`, which returned `layout` and `value`, does not read."""
    used = {layout.lower(), layout.lower().partition(".")[0], *layout.split("/")}
    if isinstance(value, Conversation):
        used |= {"system", "system_prompt", "tools", "functions"}
        if (layout,) not in _CHATS:
            used |= {"input", "context", "history", *REASONING_KEYS}
    keys = record if isinstance(record, dict) else ()
    return [key for key in keys if key and key.strip().lower() not in used]


def _fields(record: Mapping[str, Any]) -> dict[str, Any]:
    return {key.strip().lower(): value for key, value in record.items()}


def _names(record: Mapping[str, Any]) -> str:
    return str([key[:40] for key in list(record)[:20]])


def _detect(fields: Mapping[str, Any]) -> tuple[str, ...]:
    """The first layout that has a value: a table that merges several layouts fills the others with nulls."""
    empty: tuple[str, ...] = ()
    for layout in _LAYOUTS:
        if layout[0] in fields and layout[-1] in fields:
            if fields[layout[0]] or fields[layout[-1]]:
                return layout
            empty = empty or layout
    return empty


def _lookup(record: dict[str, Any], field: str) -> Any:
    value: Any = record
    for key in [field] if field in record else field.split("."):
        if not isinstance(value, dict) or key not in value:
            raise RecordError(Message("prepare.field_missing", field=repr(field), names=_names(record)))
        value = value[key]
    return value


def _document(value: Any, field: str) -> str:
    if value is not None and not isinstance(value, str):
        raise RecordError(Message("prepare.not_text", field=field, kind=type(value).__name__))
    return value or ""


def _conversation(fields: dict[str, Any], layout: tuple[str, ...]) -> Conversation:
    turns = as_list(fields[layout[0]], layout[0]) if layout in _CHATS else _exchange(fields, *layout)
    messages = [parse_message(message) for turn in turns for message in _messages_of(turn)]
    if any(is_false(fields.get(key)) for key in ("label", "kto_tag")):  # KTO's mark of a bad answer
        messages = [message | {"weight": 0} for message in messages]
    system = as_text(fields.get("system") or fields.get("system_prompt"), "system")
    if system and not (messages and messages[0]["role"] == "system"):
        messages.insert(0, {"role": "system", "content": system})
    return Conversation(messages=messages, tools=parse_tools(fields.get("tools") or fields.get("functions")))


def _messages_of(turn: Any) -> list[Any]:
    """XTuner and Firefly store a question and its answer as one turn."""
    for prompt, answer in (("input", "output"), ("human", "assistant")):
        if isinstance(turn, dict) and turn.keys() >= {prompt, answer}:
            system = [{"role": "system", "content": turn["system"]}] if turn.get("system") else []
            return [*system, *_exchange(turn, prompt, answer)]
    return [turn]


def _exchange(fields: dict[str, Any], prompt_key: str, answer_key: str) -> list[ChatMessage]:
    messages: list[ChatMessage] = []
    for pair in as_list(fields.get("history"), "history"):
        if isinstance(pair, list) and len(pair) == 2:
            messages += [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]
        else:
            messages.append(pair)
    prompt, answer = fields[prompt_key], fields[answer_key]
    if isinstance(prompt, list):  # assistant turns inside a prompt are context, not targets
        messages += [parse_message(turn) | {"weight": 0} for turn in prompt]
    else:
        parts = (as_text(fields.get(key), key) for key in dict.fromkeys((prompt_key, "input", "context")))
        messages.append({"role": "user", "content": "\n".join(filter(None, parts))})
    if isinstance(answer, list):
        return messages + answer
    reasoning = {key: fields[key] for key in REASONING_KEYS if key in fields}
    return [*messages, {"role": "assistant", "content": as_text(answer, answer_key), **reasoning}]
