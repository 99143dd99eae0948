"""The program's files that were moved out of its sight for a restart. They are never deleted."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import shutil
from collections.abc import Iterable

from ciuic_hook.shared.saves.protection import MOVED, ORIGIN, last_change, stamps
from ciuic_hook.shared.saves.records import own_stores
from ciuic_hook.shared.saves.space import free_space


class Moved:
    """Those of a run that has saved in `folders`. Each has a directory, and a note of its origin beside that."""

    def __init__(self, run_directory: str, folders: Iterable[str]) -> None:
        parents = [glob.escape(os.path.join(store, MOVED)) for store in own_stores(run_directory, folders)]
        self._places = sorted(os.path.dirname(at) for parent in parents for at in glob.glob(f"{parent}/*/*/"))
        self._origins: dict[str, tuple[str, list[int]]] = {}
        for place in self._places:  # earlier releases made no note
            with contextlib.suppress(OSError, ValueError), open(place + ORIGIN, "rb") as file:
                origin, change = json.load(file)
                self._origins[os.path.join(place, os.path.basename(origin))] = origin, change

    def remaining(self) -> list[str]:
        return [os.path.join(at, name) for at in self._places if os.path.isdir(at) for name in os.listdir(at)]

    def put_back(self, *, final: bool) -> None:
        """Where their place is free. Unless it is `final`, nothing is copied, and `move_again` can undo it."""
        for path, (origin, _) in reversed(self._origins.items()):
            with contextlib.suppress(OSError):
                if os.path.lexists(path) and not os.path.lexists(origin):
                    size = sum(size for size, _ in stamps(path, [path]).values())
                    copies = final and free_space(os.path.dirname(origin)) > size
                    (shutil.move if copies else os.rename)(path, origin)
                if final:
                    os.rmdir(place := os.path.dirname(path))
                    os.unlink(place + ORIGIN)
                    for _ in range(3):  # up to the store
                        os.rmdir(place := os.path.dirname(place))

    def move_again(self) -> None:
        """Before the next job: those that went back, and have not changed since."""
        for path, (origin, change) in self._origins.items():
            if change and not os.path.lexists(path) and last_change(origin) == change:
                os.rename(origin, path)

    def forget_replaced(self) -> None:
        """What the program has written anew does not go back, even if it deletes the new one later."""
        for path in [path for path, (origin, _) in self._origins.items() if os.path.lexists(origin)]:
            del self._origins[path]
            os.unlink(os.path.dirname(path) + ORIGIN)
