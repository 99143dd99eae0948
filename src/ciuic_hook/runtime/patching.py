"""Wraps the functions of training libraries. Imported only after the program has imported torch."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Any

from ciuic_hook.shared.log import note, outlives_run


def _find_is_compiling() -> Callable[[], bool]:
    """Dynamo replaces a call of this function by True, and so never traces what it guards."""
    for name in ("torch.compiler", "torch._utils"):
        found: Callable[[], bool] | None = getattr(sys.modules.get(name), "is_compiling", None)
        if found is not None:
            return found
    return lambda: False


is_compiling = _find_is_compiling()


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Route calls of `owner.name` through `around(original, *args, **kwargs)`, except inside torch.compile."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if is_compiling() or outlives_run():
            return original(*args, **kwargs)
        return around(original, *args, **kwargs)

    setattr(owner, name, wrapper)


def wrap_all(root: Any, arounds: Mapping[str, Callable[..., Any]]) -> None:
    """By dotted name below `root`. One that this version of the library lacks does not affect the others."""
    for path, around in arounds.items():
        owner, _, name = path.rpartition(".")
        try:
            wrap(attrgetter(owner)(root) if owner else root, name, around)
        except AttributeError as error:
            note(f"part of the support for {root.__name__} is off: AttributeError: {error}")
