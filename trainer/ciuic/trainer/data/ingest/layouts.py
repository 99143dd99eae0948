"""Record layouts, detected from the keys or named by the user: a text field, a list of messages, or an exchange."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.conversations import EXTRA_PROMPTS, alternatives, chat, exchange
from ciuic.trainer.data.ingest.errors import RecordError
from ciuic.trainer.data.ingest.messages import Conversation, as_json_text, as_messages, is_message

FIELD_ROLES = ("messages", "prompt", "response", "system", "reasoning")
CHAT_KEYS = ("messages", "conversations", "conversation")
_PROMPTS = ("instruction", "prompt", "question", "query", "problem", "input", "问题", "問題", "指令")
_ANSWERS = ("solution", "response", "answer", "output", "completion", "target", "回答", "答案", "输出")
# In order of precedence: instruction sets often carry a pre-rendered `text` as well.
_LAYOUTS = (
    *zip(CHAT_KEYS),
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    *product(_PROMPTS, _ANSWERS),
    ("text",),
    *product(_PROMPTS, ("content",)),
    *product(("user", "human"), ("assistant", "bot", "gpt")),
    ("inputs", "targets"),
    *zip(("content", "raw_content", "document", "body", "文本", "正文", "内容")),
)
_REJECTED = re.compile(r"rejected(_response|_answer|_messages)?|response_rejected|non_preferred_output")
_MEDIA = frozenset({"image", "images", "video", "videos", "audio", "audios"})
_RESULTS = frozenset({*_ANSWERS, "summary", "摘要"})


@dataclass(frozen=True, kw_only=True, slots=True)
class _Keys:
    """What the keys of a record allow. `plain` is the layout, if nothing else has to be considered."""

    names: tuple[str, ...]
    layouts: tuple[tuple[str, ...], ...]
    rejected: tuple[str, ...]
    plain: str


@lru_cache(maxsize=256)
def _keys(keys: tuple[str, ...]) -> _Keys:
    names = tuple(str(key).strip().lower() for key in keys)
    present = set(names)
    layouts = tuple(layout for layout in _LAYOUTS if present.issuperset(layout))
    rejected = tuple(filter(_REJECTED.fullmatch, names))
    is_plain = layouts == (("text",),) and "text" in keys and not rejected and not present & _RESULTS
    return _Keys(names=names, layouts=layouts, rejected=rejected, plain="text" if is_plain else "")


def has_layout(record: Mapping[str, Any]) -> bool:
    return bool(_keys(tuple(record)).layouts)


def parse_record(
    record: Any, text_field: str, chosen: Sequence[tuple[str, str]] = ()
) -> tuple[str, str | Conversation]:
    """(the keys that were read, the text or conversation). `chosen` has the (role, key) pairs of `--field`.

    Raises:
        RecordError: the layout is unknown, or a value does not fit it.
    """
    if not isinstance(record, dict):
        if isinstance(record, str):
            return "text", record
        if not (isinstance(record, list) and record and is_message(record[0])):
            raise RecordError(Message("prepare.not_object", kind=type(record).__name__))
        record = {"messages": record}
    if text_field:
        return text_field, _document(_lookup(record, text_field), text_field)
    if chosen:
        return "/".join(key for _, key in chosen), _chosen(record, chosen)
    keys = _keys(tuple(record))
    if keys.plain and isinstance(text := record[keys.plain], str):
        return keys.plain, text
    return _detected(record, keys)


def _detected(record: dict[str, Any], keys: _Keys) -> tuple[str, str | Conversation]:
    fields = dict(zip(keys.names, record.values(), strict=True))
    if any(_is_set(fields[key]) for key in keys.rejected):
        raise RecordError(Message("prepare.preference_data"))
    layout = () if is_message(record) else _layout(fields, keys)
    if not layout:
        raise RecordError(Message("prepare.unknown_layout", names=_names(record)))
    first = layout[0]
    if len(layout) == 1 and first not in CHAT_KEYS and not _holds_messages(fields[first]):
        others = fields.keys() - {first, "id", "idx", "index", ""}
        if len(others) == 1 and others <= _RESULTS and isinstance(fields[other := others.pop()], str):
            spelled = dict(zip(keys.names, record, strict=True))
            raise RecordError(Message("prepare.text_or_pair", text=spelled[first], other=spelled[other]))
        return first, _document(fields[first], first)
    if any(_is_set(fields[key]) for key in _MEDIA.intersection(fields)):
        raise RecordError(Message("prepare.multimodal"))
    if len(layout) == 1:
        return _chat(fields, first)
    prompts = [first, *_further_prompts(fields, first)]
    return "/".join((*prompts, layout[1])), exchange(fields, prompts, layout[1])


def _is_set(value: Any) -> bool:
    return isinstance(value, str | bytes | list | dict) and bool(value) and value != "[]"


def _layout(fields: Mapping[str, Any], keys: _Keys) -> tuple[str, ...]:
    """The first layout that has a value: a table that merges several layouts fills the others with nulls."""
    for layout in keys.layouts:
        if fields[layout[0]] or fields[layout[-1]]:
            return layout
    if keys.layouts:
        return keys.layouts[0]
    chats = tuple(key for key, value in fields.items() if _holds_messages(value) and key != "prompt")
    return chats if len(chats) == 1 else ()


def _holds_messages(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and is_message(value[0])


def _chat(fields: dict[str, Any], key: str) -> tuple[str, Conversation]:
    """Messages that end with a question may have their answer in a field of its own."""
    conversation = chat(fields, key)
    if conversation.messages and conversation.messages[-1]["role"] == "user":
        for answer in _ANSWERS:
            if fields.get(answer):
                context = {**fields, key: conversation.messages}
                return f"{key}/{answer}", exchange(context, [key], answer)
    return key, conversation


def _further_prompts(fields: Mapping[str, Any], first: str) -> list[str]:
    """Such as the `question` beside a general `instruction`, unless one only repeats the other."""
    text = fields[first]
    return [
        key
        for key in _PROMPTS
        if key in fields
        and key not in EXTRA_PROMPTS
        and isinstance(other := fields[key], str)
        and isinstance(text, str)
        and other.strip() not in text
        and not (text.strip() and text.strip() in other)
    ]


def _chosen(record: dict[str, Any], chosen: Sequence[tuple[str, str]]) -> Conversation:
    fields: dict[str, Any] = {key: record[key] for key in ("system", "tools", "history") if key in record}
    prompts: list[str] = []
    series = alternatives([key for role, key in chosen if role == "prompt"])
    for role, key in chosen:
        value = _lookup(record, key)
        name = f"prompt {len(prompts)}" if role == "prompt" else role
        prompts += [name] * (role == "prompt")
        fields[name] = value if role == "messages" or as_messages(value) else as_json_text(value)
        if key in series and len(key) == 1 and fields[name]:  # the answer refers to a choice by its letter
            fields[name] = f"{key}. {fields[name]}"
    if "response" not in fields:
        return chat(fields, "messages")
    if "messages" in fields:
        fields["messages"], prompts = chat(fields, "messages").messages, ["messages"]
    return exchange(fields, prompts, "response")


def _names(record: Mapping[str, Any]) -> str:
    return str([key[:40] for key in list(record)[:20]])


def _lookup(record: dict[str, Any], field: str) -> Any:
    value: Any = record
    for key in [field] if field in record else field.split("."):
        if isinstance(value, list) and key.isdecimal() and int(key) < len(value):
            value = value[int(key)]
        elif isinstance(value, dict) and key in value:
            value = value[key]
        else:
            raise RecordError(Message("prepare.field_missing", field=repr(field), names=_names(record)))
    return value


def _document(value: Any, field: str) -> str:
    if isinstance(value, str):
        return value
    if value is None or value != value:  # noqa: PLR0124 - pandas writes NaN for an empty cell
        return ""
    if isinstance(value, bytes):  # Hive and Impala do not mark Parquet strings as text
        try:
            return value.decode()
        except UnicodeDecodeError:
            pass
    raise RecordError(Message("prepare.not_text", field=field, kind=type(value).__name__))
