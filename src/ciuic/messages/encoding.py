"""Messages in JSON objects.

The field `reason` keeps its English text; `reason_code` and `reason_args` are added beside it. For a list of
messages both are lists. Readers that do not know the added keys ignore them.
"""

import math
from collections.abc import Mapping
from typing import Any

from ciuic.messages.message import Message, code_of


def with_codes(fields: Mapping[str, Any]) -> dict[str, Any]:
    """A copy with the code and arguments of each field that is a message. Nested objects are left alone."""
    result = dict(fields)
    for name, value in fields.items():
        if isinstance(value, Message):
            result[f"{name}_code"], result[f"{name}_args"] = value.code, _encode_args(value)
        elif isinstance(value, list | tuple) and any(map(code_of, value)):
            result[f"{name}_code"] = [code_of(item) for item in value]
            result[f"{name}_args"] = [_encode_args(item) for item in value]
    return result


def restore_codes(fields: Mapping[str, Any]) -> dict[str, Any]:
    """The inverse of `with_codes`. A field whose code or arguments are malformed stays plain text."""
    result = dict(fields)
    for key in fields:
        if (
            key.endswith("_args")
            and (name := key.removesuffix("_args")) in result
            and f"{name}_code" in result
        ):
            result[name] = _message(result[name], result.pop(f"{name}_code"), result.pop(key))
    return result


def _encode_args(message: object) -> dict[str, Any]:
    args = message.args if isinstance(message, Message) else {}
    return {name: _encode(value) for name, value in args.items()}


def _encode(value: Any) -> Any:
    if isinstance(value, Message):
        return {"text": value, "code": value.code, "args": _encode_args(value)}
    if isinstance(value, float) and not math.isfinite(value):
        return {"float": str(value)}
    return [_encode(item) for item in value] if isinstance(value, list) else value


def _message(english: Any, code: Any, args: Any) -> Any:
    match english, code, args:
        case str(), str(), dict() if code:
            return Message.stored(english, code, {name: _decode(value) for name, value in args.items()})
        case list(), list(), list() if len(english) == len(code) == len(args):
            return list(map(_message, english, code, args))
    return english


def _decode(value: Any) -> Any:
    match value:
        case {"text": english, "code": code, "args": args}:
            return _message(english, code, args)
        case {"float": "nan" | "inf" | "-inf" as number}:
            return float(number)
        case list():
            return [_decode(item) for item in value]
    return value
