"""Fields beside a conversation that are not read, and which of them may belong to its question."""

import re
import shlex
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.conversations import EXTRA_PROMPTS, SYSTEM_KEYS, alternatives
from ciuic.trainer.data.ingest.errors import RecordError
from ciuic.trainer.data.ingest.layouts import CHAT_KEYS
from ciuic.trainer.data.ingest.messages import REASONING_KEYS, Conversation

_WORD = re.compile(r"[\u3040-\u9fff]{1,2}|[^\W\d_][!-~]*[^\s\u3040-\u9fff]*")  # a name or URL is one word
_SENTENCE = re.compile(r"[.?!。？！]\W*$|\n")
_SELECTOR = re.compile(r"\W*([A-J]{1,4}|[a-j]|\d)\W*")
_LONGEST_LABEL = 200


def unused_fields(record: dict[str, Any], layout: str, value: Any, *, chosen: bool) -> list[str]:
    """Keys of a record that `parse_record`, which returned `layout` and `value`, does not read."""
    parts = layout.lower().split("/")
    used = {layout.lower(), *parts, *(part.partition(".")[0] for part in parts)}
    if chosen:
        used |= {"system", "tools", "history"}
    elif isinstance(value, Conversation):
        used |= {*SYSTEM_KEYS, "tools", "functions"}
        if "/" in layout:
            used |= {*EXTRA_PROMPTS, "history", *REASONING_KEYS}
    return [key for key in record if key and key.strip().lower() not in used]


def refuse_lost_context(
    record: dict[str, Any], unused: list[str], layout: str, value: Conversation, first: dict[str, Any]
) -> None:
    """Raise RecordError for choices or free text. `first` keeps each field's first text, to see whether it varies."""
    said = "\n".join(message["content"] for message in value.messages)
    last = {message["role"]: message["content"].strip() for message in value.messages}
    question, answer = last.get("user", "").partition("\n")[0], last.get("assistant", "")
    columns = alternatives(unused)
    is_choice = _SELECTOR.fullmatch(answer) or any(len(key) == 1 or record[key] == answer for key in columns)
    lost, is_certain = [], False
    for key in unused:
        texts = _texts(record[key])
        if all(text in said or _is_rendering(text, question, answer) for text in texts):
            continue
        text, is_list = " ".join(texts), isinstance(record[key], list | dict) and len(texts) > 1
        words = max(len(_WORD.findall(each)) for each in texts)
        varies = first.setdefault(key, text) != text
        is_table = is_list and len(texts) > len(record[key])
        is_free = words >= 5 or (words >= 2 and _SENTENCE.search(text))
        has_answer = 0 < len(answer) < len(text) and re.search(rf"(?a)(?<!\w){re.escape(answer)}(?!\w)", text)
        matters = bool(
            key.strip().lower() in {"choices", "options"}
            or ((is_choice or words) and key in columns)
            or (is_list and answer.strip("0123456789.") and (answer in texts or answer in record[key]))
            or (is_list and varies and isinstance(record[key], list) and (is_choice or is_table))
            or (is_free and (varies or len(text) > _LONGEST_LABEL))
            or (words >= 3 and has_answer)
        )
        is_certain |= matters
        if matters or is_free:
            lost += columns if key in columns else [key]
    if is_certain:
        raise RecordError(_advice(record, unused, layout.split("/"), lost))


def refuse_context_in_turns(turns: Any, layout: str, value: Conversation) -> None:
    """Raise RecordError for free text beside the content of a question."""
    larger = (it for it in (turns if isinstance(turns, list) else ()) if isinstance(it, dict) and len(it) > 2)
    for turn in (it for it in larger if it.get("role", it.get("from")) in ("user", "human")):
        for key, text in turn.items():
            is_free = isinstance(text, str) and len(_WORD.findall(text)) >= 5
            if is_free and not any(text.strip() in message["content"] for message in value.messages):
                raise RecordError(Message("prepare.context_in_turn", name=key, layout=layout))


def _is_rendering(text: str, question: str, answer: str) -> bool:
    """Such as Alpaca's `text`, in which at most an end token follows the answer."""
    return all(part and part in text for part in (question, answer)) and " " not in text.rpartition(answer)[2]


def _texts(value: Any) -> list[str]:
    if isinstance(value, list | dict):
        return [
            text for item in (value.values() if isinstance(value, dict) else value) for text in _texts(item)
        ]
    return [str(value).strip()] if isinstance(value, str | int | float) and value == value else []  # noqa: PLR0124


def _advice(record: dict[str, Any], unused: list[str], read: list[str], lost: list[str]) -> str:
    """The options that read the record as before, with and without the `lost` fields."""
    is_chat = len(read) == 1 or read[0] in CHAT_KEYS
    roles = dict.fromkeys((*EXTRA_PROMPTS, *read), "prompt") | dict.fromkeys(read[1:][-1:], "response")
    roles |= dict.fromkeys(SYSTEM_KEYS[1:], "system") | dict.fromkeys(REASONING_KEYS, "reasoning")
    roles |= {read[0]: "messages"} if is_chat else {}
    kept = {key: roles.get(key.strip().lower()) for key in record if key not in unused}
    added = dict.fromkeys(lost, "system" if is_chat else "prompt")
    include, omit = (
        " ".join(f"--field {shlex.quote(f'{role}={key}')}" for key in record if (role := given.get(key)))
        for given in (kept | added, kept)
    )
    return Message("prepare.lost_context", names=", ".join(dict.fromkeys(lost)), include=include, omit=omit)
