"""Keeps ciuic's packages apart from a project's own modules of the same names.

    python -P ciuic_bootstrap.py -m MODULE [ARGUMENT ...]

In ciuic's processes the names resolve to this installation (`pin`). In any other process the project's modules
take precedence (`initialize`). This file is loaded by its path, before any of the names can be trusted.
"""

import atexit
import gc
import os
import runpy
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from types import ModuleType

_HOME = os.path.dirname(os.path.abspath(__file__))
_PACKAGES = ("contract", "slurm", "supervisor", "trainer")
_NAMES = (*_PACKAGES, "ciuic", "ciuic_hook", "ciuic_progress")


class _EmptyPackage(SourceFileLoader):
    """Skips `__init__.py`, which another distribution named `trainer` or `supervisor` may have replaced."""

    def exec_module(self, module: ModuleType) -> None:
        pass


class _Installation:
    """Finds top-level names in this installation."""

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> ModuleSpec | None:
        if name not in _NAMES:
            return None
        if name not in _PACKAGES:
            return PathFinder.find_spec(name, [_HOME])
        init = os.path.join(_HOME, name, "__init__.py")
        return spec_from_file_location(name, init, loader=_EmptyPackage(name, init))


class _Project:
    """Finds a project's `trainer.model` ahead of our module of that name."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        package = name.partition(".")[0]
        if path is None or package not in _PACKAGES:
            return None
        return PathFinder.find_spec(name, [folder for folder in path if not _is_ours(package, folder)])


def _is_ours(package: str, path: str | None) -> bool:
    ours = os.path.join(_HOME, package)
    return path is not None and (
        f"{path}/".startswith(f"{ours}/")
        or f"{os.path.realpath(path)}/".startswith(f"{os.path.realpath(ours)}/")
    )


def pin() -> None:
    """Resolve ciuic's names to this installation. `sys.path` and the environment stay as they are."""
    # A sitecustomize may have imported the project's, or a running job's copy of an older hook.
    for package in sys.modules.keys() & {*_PACKAGES, "ciuic_hook"}:
        if not _is_ours(package, getattr(sys.modules[package], "__file__", None)):
            for name in [name for name in sys.modules if name.partition(".")[0] == package]:
                del sys.modules[name]
    sys.meta_path.insert(0, _Installation())


def collect_less() -> None:
    """Garbage collection during imports and at exit takes up to a quarter of a short-lived process's time."""
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)


def initialize(package: ModuleSpec) -> None:
    """Outside ciuic's processes: give way to the project."""
    # Python prefers an installed package to a folder without __init__.py, wherever that is on the path.
    folders = [os.path.abspath(os.path.join(entry, package.name)) for entry in sys.path]
    assert package.submodule_search_locations is not None
    package.submodule_search_locations[:0] = [
        folder for folder in folders if os.path.isdir(folder) and not os.path.exists(f"{folder}/__init__.py")
    ]
    sys.meta_path.insert(0, _Project())


if __name__ == "__main__":
    pin()
    del sys.argv[:2]
    collect_less()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
