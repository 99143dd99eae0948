"""Builds a conversation from the fields of a record: a list of turns, or a prompt with its answer."""

from collections.abc import Mapping, Sequence
from typing import Any

from ciuic.trainer.data.ingest.messages import (
    REASONING_KEYS,
    ChatMessage,
    Conversation,
    as_json_text,
    as_list,
    as_messages,
    as_text,
    has_loss,
    is_call,
    is_false,
    parse_message,
    parse_tools,
)

SYSTEM_KEYS = ("system", "system_prompt", "system_message", "meta_instruction")
EXTRA_PROMPTS = ("input", "context", "输入")
# XTuner, Firefly and ChatGLM store a question and its answer as one turn.
_PAIRS = (
    ("input", "output"),
    ("human", "assistant"),
    ("user", "assistant"),
    ("prompt", "response"),
    ("question", "answer"),
)


def chat(fields: Mapping[str, Any], key: str) -> Conversation:
    return _conversation(fields, _turns(as_list(fields[key], key)), labelled=True)


def exchange(fields: Mapping[str, Any], prompts: Sequence[str], answer: str) -> Conversation:
    """The texts of several `prompts` are joined by line breaks."""
    return _conversation(fields, _exchange(fields, prompts, answer), labelled=answer == "completion")


def alternatives(keys: Sequence[str]) -> list[str]:
    """The keys that are numbered or lettered in a series, such as A to D, or option1 and option2."""
    names = {key.lower() for key in keys}
    pairs = ("ab", "01", "12", "甲乙")
    return [key for key in keys if any({key[:-1].lower() + end for end in pair} <= names for pair in pairs)]


def _conversation(fields: Mapping[str, Any], messages: list[ChatMessage], *, labelled: bool) -> Conversation:
    if is_false(fields.get("kto_tag")) or (labelled and is_false(fields.get("label"))):  # KTO's bad answers
        messages = [message | {"weight": 0} for message in messages]
    if system := as_text(next(filter(None, map(fields.get, SYSTEM_KEYS)), None), "system"):
        if not messages or messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": system})
        elif system.strip() not in messages[0]["content"]:
            messages[0] = {"role": "system", "content": f"{system}\n{messages[0]['content']}"}
    return Conversation(messages=messages, tools=parse_tools(fields.get("tools") or fields.get("functions")))


def _turns(turns: Sequence[Any]) -> list[ChatMessage]:
    if turns and all(isinstance(turn, str) and not turn.startswith("{") for turn in turns):  # LIMA, UltraChat
        return [
            {"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(turns)
        ]
    messages: list[ChatMessage] = []
    for turn in turns:
        if pair := _pair(turn):
            messages += pair
            continue
        message = parse_message(turn)
        if "tool_calls" in message and is_call(turn) and messages and messages[-1]["role"] == "assistant":
            # ms-swift lists the text and each parallel call of one turn as messages of their own.
            messages[-1]["tool_calls"] = [*messages[-1].get("tool_calls", ()), *message["tool_calls"]]
        elif message["content"] or message["role"] != "system" or "" in turn.values():
            messages.append(message)  # a null system message is a table's way of having none
    return messages


def _pair(turn: Any) -> list[ChatMessage]:
    if isinstance(turn, list | tuple) and len(turn) == 2 and not isinstance(turn[0], dict):
        turn = {"input": turn[0], "output": turn[1]}
    if isinstance(turn, dict) and "role" not in turn and "from" not in turn:
        for prompt, answer in _PAIRS:
            if prompt in turn and answer in turn:
                *context, last = exchange(turn, [prompt], answer).messages
                return [*context, last if has_loss(turn) else last | {"weight": 0}]
    return []


def _exchange(fields: Mapping[str, Any], prompts: Sequence[str], answer_key: str) -> list[ChatMessage]:
    messages = _turns(as_list(fields.get("history"), "history"))
    listed = next((key for key in prompts if as_messages(fields[key])), "")
    parts = (
        _text(fields.get(key), key) for key in dict.fromkeys((*prompts, *EXTRA_PROMPTS)) if key != listed
    )
    text, given = "\n".join(filter(None, parts)), listed and as_messages(fields[listed])
    # Assistant turns inside a prompt are context, not targets.
    context: list[ChatMessage] = (
        [each | {"weight": 0} for each in _turns(given)] if given else [{"role": "user", "content": text}]
    )
    if context and not any(text in message["content"] for message in context):
        context[-1]["content"] += f"\n{text}"
    # After a prompt in words, messages written as JSON are the answer's text.
    if (given or not isinstance(fields[answer_key], str)) and (given := as_messages(fields[answer_key])):
        answers = _turns(given)
        said = [(message["role"], message["content"]) for message in answers]
        question = [("user", message["content"]) for message in context[-1:]]
        asked = [number for number, turn in enumerate(said) if turn in question]
        if asked and said[0][0] != "assistant":  # the answer is a whole conversation and repeats the prompt
            start = asked[-1] if len(context) > 1 else asked[0]
            context, answers = [message | {"weight": 0} for message in answers[:start]], answers[start:]
        return messages + context + answers
    reasoning = {key: fields[key] for key in REASONING_KEYS if key in fields}
    answer = {"role": "assistant", "content": _text(fields[answer_key], answer_key), **reasoning}
    return [*messages, *context, parse_message(answer)]


def _text(value: Any, key: str) -> str:
    """Extraction tasks have objects as their `input` or `output`. A list of strings is several alternatives."""
    first = value[0] if isinstance(value, list) and value else value
    is_object = isinstance(first, dict) and not first.keys() & {"type", "text", "messages"}
    return as_json_text(value) if is_object and key in {"input", "output"} else as_text(value, key)
