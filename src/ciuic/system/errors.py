"""Messages for operating system errors and validation errors."""

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ciuic.messages import Message, catalog, localize
from ciuic.system.masking import sanitize

_SYSTEM: Mapping[int, str] = {
    errno.ENOENT: "errors.not_found",
    errno.ENOTDIR: "errors.not_directory",
    errno.EISDIR: "errors.is_directory",
    errno.EACCES: "errors.no_permission",
    errno.EPERM: "errors.no_permission",
    errno.EEXIST: "errors.exists",
    errno.EROFS: "errors.read_only",
    errno.ENOSPC: "errors.no_space",
    errno.EDQUOT: "errors.quota",
}
_OF_THE_PLACE = frozenset({errno.EROFS, errno.ENOSPC, errno.EDQUOT})
_PATTERNS: Mapping[str, str] = {
    r"^[a-z0-9][a-z0-9-]{0,39}$": "validation.run_name",
    r"^[A-Za-z0-9_.,:@/+=-]*$": "validation.slurm_name",
    r"^[A-Za-z_][A-Za-z0-9_]*$": "validation.variable_name",
    r"^[a-z][a-z0-9_-]*$": "validation.sbatch_option",
    r"^[^\x00-\x1f\x7f]*$": "validation.single_line",
    r"^/[^\s,:]*(:/[^\s,:]*)?$": "validation.mount",
    r"^https?://[^\s?#@]+$": "validation.url",
    r"^(https?://[^\s?#@]+)?$": "validation.optional_url",
    r"^(([01]\d|2[0-3]):[0-5]\d)?$": "validation.time_of_day",
    r"^(([01]\d|2[0-3]):[0-5]\d-([01]\d|2[0-3]):[0-5]\d)?$": "validation.time_range",
}
# pydantic error types that share the message of another.
_SYNONYMS: Mapping[str, str] = {
    "model_type": "dict_type",
    "model_attributes_type": "dict_type",
    "int_from_float": "int_type",
    "int_parsing": "int_type",
    "float_parsing": "float_type",
    "bool_parsing": "bool_type",
    "tuple_type": "list_type",
    "enum": "literal_error",
}


def located(where: object, what: object) -> str:
    """`where: what`, for a problem with a setting, a file or a command."""
    return Message("errors.located", where=where, what=what)


def split_location(problem: str) -> tuple[str, str]:
    """The arguments of `located`. Any other text has an empty location."""
    if isinstance(problem, Message) and problem.code == "errors.located":
        return problem.args["where"], problem.args["what"]
    return "", problem


def within(table: str, problem: str) -> str:
    """A located problem with the name of its table in front of the key."""
    key, what = split_location(problem)
    return located(f"{table}.{key}", what)


def warning(what: str) -> str:
    """`warning: what`."""
    return Message("errors.warning", what=what)


def plainly(error: Exception, language: str = "en") -> str:
    """The error for people. In English it is a `Message`, if the error has one, and can be localized later."""
    if isinstance(error, UnicodeDecodeError):
        return localize(Message("errors.not_text"), language)
    if not isinstance(error, OSError) or error.errno is None:
        return sanitize(localize(str(error), language))
    place = _place(error)
    if error.errno not in _SYSTEM or not place:
        return f"{place}: {error.strerror}" if place else error.strerror or str(error)
    return localize(Message(_SYSTEM[error.errno], place=place), language)


def strerror(error: OSError) -> str:
    """The system's short description without the path; common ones can be localized."""
    if error.errno in {errno.ENOENT, errno.EACCES, errno.EROFS}:
        return Message(f"errors.strerror_{errno.errorcode[error.errno].lower()}")
    return error.strerror or str(error)


def _place(error: OSError) -> str:
    """The path that it is about; a file that we were about to make stands for its directory."""
    if error.filename is None:
        return ""
    path = (
        Path(error.filename2 or error.filename)
        if isinstance(error.filename, str)
        else Path(str(error.filename))
    )
    if error.errno == errno.ENOENT and not path.parent.exists():
        return str(path.parent)  # of a file that was to be written the directory is missing
    return str(path.parent if error.errno in _OF_THE_PLACE or path.name.startswith(".") else path)


def required(item: Any) -> str:
    """What one pydantic error requires of the value, chosen by the error's type."""
    kind, context = _SYNONYMS.get(item["type"], item["type"]), dict(item.get("ctx") or {})
    if kind == "value_error" and "error" in context:
        return str(context["error"])
    if context.get("pattern") in _PATTERNS:
        return Message(_PATTERNS[context["pattern"]])
    first, _, last = str(context.get("expected", "")).rpartition(" or ")  # pydantic has joined the choices
    if first:
        context["expected"] = Message("validation.either", first=first, last=last)
    if kind in catalog("validation"):
        return Message(f"validation.{kind}", **context)
    message = str(item["msg"]).removeprefix("Value error, ")
    return message[:1].lower() + message[1:]
