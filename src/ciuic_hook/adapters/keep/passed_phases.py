"""Protects a loop's files while the code between its finished phases runs again after a resume.

That code now sees the loaded weights, so it would replace a best model or an epoch's checkpoint with others. The first
start has written what belongs there.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import Any

_REPLACING = {"os.rename", "os.remove", "shutil.rmtree"}


class PassedPhases:
    """`active` from the first phase that is passed over until one trains. `refuse` gets a file, and may not return."""

    active: PassedPhases | None = None

    def __init__(self, refuse: Callable[[str], object]) -> None:
        self._refuse, self._pid, self._began = refuse, os.getpid(), time.time()
        _watch()

    def protects(self, path: Any) -> bool:
        """Whether it is a file with content from before."""
        if not isinstance(path, (str, os.PathLike)) or os.getpid() != self._pid or not os.path.isfile(path):
            return False
        return os.path.getsize(path) > 0 and os.path.getmtime(path) < self._began

    def check(self, event: str, path: Any) -> None:
        is_folder = event == "shutil.rmtree" and os.path.isdir(path)
        if os.path.getmtime(path) < self._began if is_folder else self.protects(path):
            self._refuse(os.fspath(path))


@cache
def _watch() -> None:
    def audit(event: str, given: tuple[Any, ...]) -> None:
        active = PassedPhases.active
        if active is None or not (event in _REPLACING or (event == "open" and given[2] & os.O_TRUNC)):
            return
        if not sys._getframe(1).f_globals.get("__name__", "").startswith(("ciuic_", "importlib")):  # noqa: SLF001
            active.check(event, given[event == "os.rename"])

    sys.addaudithook(audit)
