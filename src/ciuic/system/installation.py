"""This installation of ciuic: its child processes, optional dependencies and compiled operators."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from ciuic.messages import Message

HOME = Path(__file__).parents[2]  # holds `ciuic_hook`, `ciuic_progress` and all of `ciuic` that is in src/
TRAINER_MODULES = ("torch", "deepspeed", "transformers")
# Module -> the extra of pyproject.toml that installs it.
EXTRAS = {
    **dict.fromkeys([*TRAINER_MODULES, "tokenizers", "safetensors", "numpy", "pyarrow"], "train"),
    **dict.fromkeys(["torchao", "ninja"], "train"),
    "obstore": "s3",
    "tensorboard": "trackers",
    "apprise": "apprise",
}
# Older releases fail during training. DeepSpeed 0.19.3 reports a false NaN, and up to 0.19.7 its
# BF16_Optimizer has no overflow check.
_MINIMUM = {"deepspeed": "0.20.4", "transformers": "5.27.1"}


def package_version() -> str:
    """The installed version."""
    from importlib import metadata  # noqa: PLC0415 - slow, and most processes never ask

    try:
        return metadata.version("ciuic")
    except metadata.PackageNotFoundError:
        return "unknown"


def module_command(module: str, *arguments: object) -> list[str]:
    """`python -m MODULE` for one of ciuic's modules; see `ciuic.entry`."""
    return [sys.executable, "-P", "-m", "ciuic.entry", module, *map(str, arguments)]


def trainer_sources() -> dict[str, Path]:
    """The source files that decide how the built-in trainer trains, by their place in the installation."""
    found = {name: HOME / name for name in ("ciuic_progress.py", "ciuic/states.py")}
    parts = ("trainer", "config", "formats", "replicas", "system")
    for package in (*(f"ciuic.{part}" for part in parts), "ciuic_hook.shared"):
        spec = find_spec(package)
        assert spec is not None
        folder = Path(spec.origin or "").parent
        found |= {str(path.relative_to(folder.parents[1])): path for path in sorted(folder.rglob("*.py"))}
    return found


def pip_command(action: str, *packages: str) -> str:
    """The shell command that changes this environment, which need not be the active one."""
    # Not find_spec: setuptools takes that for an import of pip, and unloads distutils.
    if PathFinder.find_spec("pip") is None and shutil.which("uv"):
        return shlex.join(["uv", "pip", action, "--python", sys.executable, *packages])
    return shlex.join([sys.executable, "-m", "pip", action, *packages])


def install_command(extra: str) -> str:
    """The shell command that adds an extra to this environment."""
    return pip_command("install", f"ciuic[{extra}]")


def not_installed(module: str) -> str:
    """The message for a missing module of an extra."""
    return Message("install.missing_extra", module=module, command=install_command(EXTRAS[module]))


def missing_extra(*modules: str, search: Sequence[str] = ()) -> str:
    """The message for the first module that is too old, or neither importable nor in a `search` folder; else empty."""
    for module in modules:
        specs = (find_spec(module), PathFinder.find_spec(module, search))
        if not any(spec and spec.origin for spec in specs):  # a mere folder named deepspeed has no origin
            return not_installed(module)
        if module in _MINIMUM and (problem := _too_old(module, search)):
            return problem
    return ""


def _too_old(module: str, search: Sequence[str]) -> str:
    from importlib.metadata import distributions  # noqa: PLC0415 - slow to import

    version = next((found.version for found in distributions(name=module, path=[*search, *sys.path])), "")
    minimum = _MINIMUM[module]
    if not version or _release(version) >= _release(minimum):
        return ""
    command = pip_command("install", f"{module}>={minimum}")
    return Message("install.too_old", module=module, version=version, minimum=minimum, command=command)


def _release(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version.partition("+")[0])[:3])


def operators_directory() -> Path:
    """Where DeepSpeed's operators are built: in the environment or, if that is read-only, in the user's cache."""
    shared = Path(sys.prefix, "share/ciuic/torch_extensions")
    if os.access(shared, os.F_OK) or os.access(sys.prefix, os.W_OK):
        return shared
    # Not XDG_CACHE_HOME, which jobs do not inherit. Path.home() raises for a user unknown to a container.
    return Path(os.path.expanduser(f"~/.cache/ciuic/torch_extensions{sys.prefix}"))  # noqa: PTH111
