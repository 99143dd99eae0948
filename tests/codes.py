"""Assertions on messages by code and arguments."""

from ciuic.messages import Message


def outline(value):
    """A message as `{code: arguments}`, recursively; one without arguments as its code."""
    if isinstance(value, list):
        return [outline(item) for item in value]
    if not isinstance(value, Message):
        return round(value, 6) if isinstance(value, float) else value
    if value.code == "detect.raised":  # it shows only its text
        return value.args["text"]
    return (
        {value.code: {name: outline(item) for name, item in value.args.items()}} if value.args else value.code
    )


def has(value, code: str, /, **args) -> bool:
    """Whether the message, or one nested in it, has this code and at least these arguments."""
    if isinstance(value, list):
        return any(has(item, code, **args) for item in value)
    if not isinstance(value, Message):
        return False
    return (value.code == code and args.items() <= value.args.items()) or has(
        list(value.args.values()), code, **args
    )
