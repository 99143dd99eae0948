"""Lets a program import ciuic's packages in a job that outlives an upgrade in place.

There, `ciuic_hook` is the job's older copy. It must stay, because the job's agent reads what it writes, but the
packages need the hook of their own release. Their import statements, and no others, get that under a second name.
"""

import builtins
import filecmp
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

from contract.compat.aliases import MODULES

_HOME = Path(__file__).parents[2]
_HOOK, _INSTALLED = "ciuic_hook", "_ciuic_hook"
_PACKAGES = ("contract", "slurm", "supervisor", "trainer", _INSTALLED)


def _redirected(name: str) -> str:
    return _INSTALLED + name.removeprefix(_HOOK) if name.partition(".")[0] == _HOOK else name


def _import(name: str, *args: Any, **kwargs: Any) -> ModuleType:
    return builtins.__import__(_redirected(name), *args, **kwargs)


def _create_module(spec: ModuleSpec) -> ModuleType:
    module = ModuleType(spec.name)
    vars(module)["__builtins__"] = vars(builtins) | {"__import__": _import}
    return module


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name == _INSTALLED:
            return spec_from_file_location(name, _HOME / _HOOK / "__init__.py")
        if path is None or name.partition(".")[0] not in _PACKAGES:
            return None
        later = [
            item for item in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(item, "find_spec")
        ]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec and isinstance(spec.loader, SourceFileLoader):
            vars(spec.loader)["create_module"] = _create_module
        return spec


def isolate(copy: str) -> None:
    """Redirect the packages' imports, unless the hook in the folder `copy` equals the installed one."""
    names = [str(path.relative_to(_HOME / _HOOK)) for path in (_HOME / _HOOK).rglob("*.py")]
    if filecmp.cmpfiles(_HOME / _HOOK, copy, names)[0] == names:
        return
    MODULES.update({released: _redirected(current) for released, current in MODULES.items()})
    import_module("contract.compat.finder").install()  # it reads the table when imported
    sys.meta_path.insert(0, _Finder())
