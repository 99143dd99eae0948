"""Convert unambiguous spellings to the type of their setting. Anything else is left for validation to report."""

import datetime as dt
import re
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import BaseModel

from ciuic.config.recipe.text import WrittenFloat
from ciuic.system import hostlist

_NUMBER = re.compile(r"[+-]?(\d[\d_]{0,30}(\.\d{0,30})?|\.\d{1,30})([eE][+-]?\d{1,3})?", re.ASCII)
_SLURM_TIME = re.compile(r"(?:(\d{1,9})-)?(\d{1,9}(?::\d{1,9}){0,2})", re.ASCII)
_HOST_LIST = re.compile(r"(?:[\w.,-]|\[\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*\])+", re.ASCII)
_BOOLEANS = {"true": True, "false": False}
_DTYPES = {"float32": "fp32", "bfloat16": "bf16", "float16": "fp16"}
_UNLIMITED_MINUTES = 365 * 24 * 60  # where Slurm puts the end of a job without a limit
# For text that is not one of Slurm's forms.
SLURM_ADVICE: Mapping[tuple[str, ...], str] = {
    ("job", "time_limit_min"): "config.time_format",
    ("job", "exclude"): "config.node_list_format",
}


def coerce(value: Any, kind: Any, where: str = "") -> Any:
    """A copy of the value converted towards the annotation `kind`; `where` is its dotted name in the recipe."""
    if where in _SLURM_FORMS:
        value = _SLURM_FORMS[where](value)
    if isinstance(value, Mapping):
        return {
            key: coerce(inner, type_at(kind, [key]), f"{where}.{key}" if where else key)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [coerce(inner, _item_type(kind), f"{where}[]") for inner in value]
    if kind is str and where.startswith(
        ("job.environment.", "job.sbatch.", "job.command[]", "metadata.labels.")
    ):
        return _text(value)
    return _scalar(value, kind)


def type_at(kind: Any, names: Sequence[str]) -> Any:
    """The annotation of the setting that these names lead to; None if there is no such setting."""
    for name in names:
        kind = _item_type(kind) or kind  # a table may stand for a list of one
        if get_origin(kind) is dict:
            kind = _bare(get_args(kind)[1])
        elif isinstance(kind, type) and issubclass(kind, BaseModel) and name in kind.model_fields:
            kind = _bare(kind.model_fields[name].annotation)
        else:
            return None
    return kind


def _bare(kind: Any) -> Any:
    return get_args(kind)[0] if get_origin(kind) is Annotated else kind


def _item_type(kind: Any) -> Any:
    return _bare(get_args(kind)[0]) if get_origin(kind) is list else None


def _scalar(value: Any, kind: Any) -> Any:
    if kind in (int, float) and isinstance(value, str | float):
        if _NUMBER.fullmatch(text := _text(value).strip()):
            number = Decimal(text)
            if kind is float:
                return float(number)
            if abs(number) < 2**63 and number == int(number):
                return int(number)
    elif kind is bool and isinstance(value, str):
        return _BOOLEANS.get(value.strip().lower(), value)
    elif get_origin(kind) is Literal and isinstance(value, str) and value not in get_args(kind):
        name = value.strip().lower().removeprefix("torch.")
        return next((choice for choice in get_args(kind) if choice in (name, _DTYPES.get(name))), value)
    elif kind is str and type(value) is int:
        return str(value)
    return float(value) if isinstance(value, WrittenFloat) else value


def _text(value: Any) -> Any:
    if isinstance(value, WrittenFloat):
        return value.text
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    return str(value).lower() if isinstance(value, int | float) else value


def _minutes(value: Any) -> Any:
    """The forms of `sbatch --time`: M, M:S, H:M:S, D-H, D-H:M and D-H:M:S. Seconds are rounded up, as in Slurm."""
    if isinstance(value, str) and value.strip().lower() in {"unlimited", "infinite"}:
        return _UNLIMITED_MINUTES
    match = _SLURM_TIME.fullmatch(str(value).strip()) if isinstance(value, str | dt.time) else None
    if not match:
        return value
    parts = [int(part) for part in match[2].split(":")]
    units = (3600, 60, 1) if match[1] or len(parts) == 3 else (60, 1)
    seconds = sum(part * unit for part, unit in zip(parts, units, strict=False))
    return int(match[1] or 0) * 24 * 60 + -(-seconds // 60)


def _hosts(value: Any) -> Any:
    """Node names from one host list, or from a list of names and ranges."""
    value = value.split() if isinstance(value, str) else value
    if not isinstance(value, list):
        return value
    names: list[Any] = []
    for item in (part for entry in value for part in _host_items(entry)):
        expanded = hostlist.expand(item) if _is_range(item) else (item,)
        names += expanded
        if not expanded or len(names) > hostlist.MAX_NAMES:
            return value
    return names


def _host_items(entry: Any) -> list[Any]:
    """The names and ranges of one entry, which commas outside brackets separate."""
    return re.findall(r"(?:\[[^\[\]]*\]|[^,])+", entry) if isinstance(entry, str) else [entry]


def _is_range(item: Any) -> bool:
    """`hostlist.expand` skips malformed ranges; in a recipe they are errors."""
    if not isinstance(item, str) or "[" not in item or not _HOST_LIST.fullmatch(item):
        return False
    spans = re.findall(r"(\d+)-(\d+)", ",".join(re.findall(r"\[(.*?)\]", item)))
    sizes = [int(last) - int(first) + 1 for first, last in spans]
    return all(size > 0 for size in sizes) and sum(sizes) <= hostlist.MAX_NAMES


def _flags(value: Any) -> Any:
    """`exclusive = true` is the option without a value; false leaves the option out."""
    if not isinstance(value, Mapping):
        return value
    return {key: "" if inner is True else inner for key, inner in value.items() if inner is not False}


_SLURM_FORMS: Mapping[str, Callable[[Any], Any]] = {
    "job.time_limit_min": _minutes,
    "job.exclude": _hosts,
    "job.sbatch": _flags,
}
