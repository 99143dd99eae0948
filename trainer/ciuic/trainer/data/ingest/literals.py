"""Lists and objects that a table stores as text: JSON, or the Python and NumPy notation of pandas and `datasets`."""

import ast
import json
import re
from typing import Any

_TOKEN = re.compile(r"""'(?>[^'\\]++|\\.)*+'|"(?>[^"\\]++|\\.)*+"|array\(|,\s*dtype=[^)]*|[\w.+-]+|\S""")
_SEPARATORS = frozenset(",:])}")
_OPENERS = frozenset(",:[({")


def from_json(value: Any) -> Any:
    """The value that a JSON string holds; anything else unchanged."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


def from_cell(value: Any) -> Any:
    """Like `from_json`, also for Python's notation. Parsing it runs no code."""
    value = from_json(value)
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    parts = ["("]
    for token in _TOKEN.findall(value):
        if token not in _SEPARATORS and token[0] != "," and parts[-1] not in _OPENERS:
            parts.append(",")  # NumPy separates elements by white space
        if "dtype=" not in token or token[0] != ",":
            parts.append("(" if token == "array(" else token)  # noqa: S105
    try:
        return ast.literal_eval("".join(parts[1:]))
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return value
