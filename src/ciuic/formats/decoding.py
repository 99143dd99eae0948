"""JSON values to dataclasses. Unknown keys, as of a later release, are skipped; missing ones get their defaults.

pydantic is imported at the first call: small child processes import the dataclasses only to write them.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Annotated, Any, TypeVar, cast

from ciuic.messages import restore_codes
from ciuic.states import Phase, Source
from ciuic.system import files

_T = TypeVar("_T")
_PHASES = {key: phase for phase in Phase for key in (phase.word, phase.value)}


@dataclass(frozen=True)
class ReadBy:
    """Annotates a field whose JSON value this function converts, in place of pydantic's validation."""

    convert: Callable[[Any], object]

    def __get_pydantic_core_schema__(self, *_: object) -> object:
        from pydantic_core import core_schema  # noqa: PLC0415

        return core_schema.no_info_plain_validator_function(self.convert)


Text = Annotated[str, ReadBy(str)]  # in a plain `str` field, a `Message` would lose its code
Real = Annotated[float, ReadBy(lambda value: math.nan if value is None else float(value))]  # JSON has no NaN
AnyPhase = Annotated[Phase, ReadBy(lambda value: _PHASES.get(value, Phase.UNKNOWN))]  # by word or by number
AnySource = Annotated[Source, ReadBy(Source.of)]


def from_json(kind: type[_T], value: object, where: object = "") -> _T:
    """The dataclass in this JSON value.

    Raises:
        ValueError: it cannot be understood. The message names `where` and the field, and quotes no value.
    """
    from pydantic import ValidationError  # noqa: PLC0415

    try:
        found: _T = _validator(cast("type", kind))(value)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(map(str, first["loc"]))
        raise ValueError(f"{where or kind.__name__}: {field}: {first['msg']}") from None
    except TypeError as error:  # of a `ReadBy` function
        raise ValueError(f"{where or kind.__name__}: {error}") from error
    return found


def read_record(kind: type[_T], path: Path) -> _T | None:
    """The dataclass in this JSON file, None when the file is not there.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    value = files.read_json(path)
    return None if value is None else from_json(kind, restore_codes(value), path)


@cache
def _validator(kind: type) -> Callable[[object], Any]:
    from pydantic import TypeAdapter  # noqa: PLC0415

    return TypeAdapter(kind).validate_python
