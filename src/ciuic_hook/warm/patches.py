"""Replacements of functions that last until the copy is parked."""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


class Patches:
    """Replaces attributes until `undo`. After that it replaces nothing, and its wrappers only call the originals."""

    def __init__(self) -> None:
        self.active = True
        self._made: list[tuple[Any, str, Any, Any]] = []

    def replace(self, owner: Any, name: str, ours: Any) -> Any:
        if self.active:
            self._made.append((owner, name, getattr(owner, name, None), ours))
            setattr(owner, name, ours)
        return ours

    def wrap(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        """`around` gets the original function, and then the arguments."""
        if (original := getattr(owner, name, None)) is None:
            return

        def wrapped(*args: Any, **kwargs: Any) -> Any:
            return around(original, *args, **kwargs) if self.active else original(*args, **kwargs)

        vars(wrapped).update(getattr(original, "__dict__", {}), __wrapped__=original)
        wrapped.__name__, wrapped.__module__ = name, original.__module__
        self.replace(owner, name, wrapped)

    def precede(self, owner: Any, name: str, before: Callable[..., object]) -> None:
        def around(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            before(*args)
            return original(*args, **kwargs)

        self.wrap(owner, name, around)

    def undo(self) -> None:
        self.active, rules = False, _compiler_rules()
        while self._made:
            owner, name, original, ours = self._made.pop()
            if vars(owner).get(name) is ours:
                setattr(owner, name, original)
            if ours in rules:
                rules[original] = rules[ours]


def _compiler_rules() -> dict[Any, Any]:
    """How torch.compile treats each function of torch, if it has looked them up by their names already."""
    try:
        rules = sys.modules["torch._dynamo.trace_rules"].get_torch_obj_rule_map
        return rules() if rules.cache_info().currsize else {}
    except (KeyError, AttributeError):
        return {}
