"""The keys that `with_codes` adds, for the types of JSON outputs."""

from typing import Any, NotRequired

from typing_extensions import TypedDict


class Coded(TypedDict):
    """An object with a `reason`. Text from old journals and from other programs has no code."""

    reason_code: NotRequired[str]
    reason_args: NotRequired[dict[str, Any]]
