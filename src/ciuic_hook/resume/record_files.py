"""The files of a rank's record of a regular save. Large tensors have files of their own, which ranks share."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sys
from collections.abc import Callable, Mapping
from typing import Any

from ciuic_hook.shared.snapshots.names import PRIVATE
from ciuic_hook.shared.verification.tensors import checksums
from ciuic_hook.verification.reachable import Path

_INLINE = 64 << 20  # bytes of tensors in a rank's own file


def load_own(path: str) -> Any:
    """A file that ciuic has written, whatever defaults the program has given to `torch.load`."""
    options = {"mmap": False} if "torch.utils.serialization" in sys.modules else {}
    with open(path, "rb") as file:
        return sys.modules["torch"].serialization.load(file, "cpu", weights_only=False, **options)


def write(path: str, content: dict[str, Any], tensors: Mapping[Path, Any], spare: Callable[[], int]) -> bool:
    """Large tensors are left out unless `spare()` bytes stay free beside them. It then returns False."""
    folder, room = os.path.dirname(path), _INLINE
    content = {**content, "tensors": {}, "shared": {}}
    os.makedirs(folder, exist_ok=True)
    for group in _by_size(tensors):
        room -= (size := sum(item.nbytes for item in group.values()))
        if room >= 0:
            content["tensors"].update({key: _compact(item) for key, item in group.items()})
        elif shutil.disk_usage(folder).free - size > spare():
            with contextlib.suppress(OSError, RuntimeError):
                content["shared"][_write_once(folder, group)] = [*group]
    try:
        _save(content, f"{path}.partial", "wb")
        os.replace(f"{path}.partial", path)
    except (OSError, RuntimeError):  # the disk is full, and the program's next save needs the room
        shutil.rmtree(folder, ignore_errors=True)
        return False
    return len(content["tensors"]) + sum(map(len, content["shared"].values())) == len(tensors)


def read(folder: str, *names: str) -> dict[str, Any]:
    """What is whole of these files, united."""
    found: dict[str, Any] = {}
    for name in names:
        with contextlib.suppress(Exception):
            found.update(load_own(os.path.join(folder, name)))
    for name, paths in found.get("shared", {}).items():
        with contextlib.suppress(Exception):
            found["tensors"].update(zip(paths, load_own(os.path.join(folder, name))))
    return found


def _write_once(folder: str, group: Mapping[Path, Any]) -> str:
    """Under a name that follows from the values, since ranks often have the same."""
    facts = checksums(group, exact=True), [(*item.shape, item.dtype) for item in group.values()]
    name = f"{PRIVATE}shared-{hashlib.sha256(repr(facts).encode()).hexdigest()[:16]}"
    with contextlib.suppress(FileExistsError):
        _save([*map(_compact, group.values())], os.path.join(folder, name), "xb")
    return name


def _save(content: object, path: str, mode: str) -> None:
    with open(path, mode) as file:
        try:
            sys.modules["torch"].serialization.save(content, file)  # a program may replace torch.save
        except (OSError, RuntimeError):
            os.unlink(path)
            raise


def _by_size(tensors: Mapping[Path, Any]) -> list[dict[Path, Any]]:
    """By attribute, so that none is saved in part."""
    groups: dict[Path, dict[Path, Any]] = {}
    for path, item in tensors.items():
        groups.setdefault(path[:2], {})[path] = item
    return sorted(groups.values(), key=lambda group: sum(item.nbytes for item in group.values()))


def _compact(tensor: Any) -> Any:
    """`torch.save` writes the whole storage of a view."""
    view = tensor.untyped_storage().size() > tensor.nbytes
    return tensor.detach().to("cpu", copy=True) if view else tensor.data
