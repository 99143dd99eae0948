"""Reads a checkpoint file without executing code from it: `weights_only=True` with an allow-list."""

import os
import pickle
import pkgutil
import re
from enum import EnumType
from pathlib import Path
from typing import Any

import numpy as np
import torch

TRUSTED_CLASSES = "CIUIC_TRUSTED_CLASSES"
# Enums and plain records that DeepSpeed stores beside its tensors.
_DEEPSPEED = frozenset(
    {
        "deepspeed.runtime.fp16.loss_scaler.DynamicLossScaler",
        "deepspeed.runtime.fp16.loss_scaler.LossScaler",
        "deepspeed.runtime.zero.config.ZeroStageEnum",
        "deepspeed.utils.tensor_fragment.fragment_address",
    }
)


class UnsafeFileError(ValueError):
    """A file holds more than tensors and allowed types. One rank may be alone with it."""


class _Dtype:
    """Stands in for numpy's dtype, whose object and structured forms let a file forge pointers."""

    def __init__(self, code: str, *_: object) -> None:
        if not re.fullmatch(r"[biuf]\d", code):
            raise pickle.UnpicklingError(f"numpy type {code!r} is not a plain number")
        self.plain: np.dtype[Any] = np.dtype(code)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.plain = self.plain.newbyteorder(state[1])


class _Array(list[Any]):
    """Stands in for a numpy array, such as the state of numpy's generator, as a list."""

    def __init__(self, *_: object) -> None:
        super().__init__()

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, shape, dtype, fortran, data = state
        self.extend(np.frombuffer(data, dtype.plain).reshape(shape, order="F" if fortran else "C").tolist())


def _scalar(dtype: _Dtype, data: bytes) -> Any:
    return np.frombuffer(data, dtype.plain).item()


def _enum_member(*arguments: object) -> object:
    """Stands in for `getattr`, through which early releases of Python 3.11 pickle an enum's members."""
    match arguments:
        case (EnumType() as enum, str(name)) if name in enum.__members__:
            return enum.__members__[name]
    raise pickle.UnpicklingError("getattr is allowed only for the members of an enum")


_NUMPY: dict[str, Any] = {"numpy.dtype": _Dtype, "numpy.ndarray": _Array} | {
    f"numpy.{core}.multiarray.{name}": stand_in
    for core in ("core", "_core")  # numpy 1 and 2
    for name, stand_in in (("_reconstruct", _Array), ("scalar", _scalar))
}
_STAND_INS = _NUMPY | {"builtins.getattr": _enum_member}


def safe_load(path: Path | str, *, map_location: Any = None, mmap: bool = False) -> Any:
    """The content of a file written by `torch.save`.

    Raises:
        UnsafeFileError: loading it could execute code.
    """
    trusted = _DEEPSPEED | set(os.environ.get(TRUSTED_CLASSES, "").replace(",", " ").split())
    try:
        named = set(torch.serialization.get_unsafe_globals_in_checkpoint(path)) - _NUMPY.keys()
        needed = named - (_STAND_INS.keys() - trusted)
        if needed <= trusted:
            allowed = _STAND_INS | {name: pkgutil.resolve_name(name) for name in needed}
            with torch.serialization.safe_globals([(value, name) for name, value in allowed.items()]):
                return torch.load(path, map_location=map_location, mmap=mmap, weights_only=True)
    except (pickle.UnpicklingError, ValueError) as error:
        raise UnsafeFileError(
            f"{path} was not loaded: it is damaged or holds more than plain data"
        ) from error
    raise UnsafeFileError(
        f"{path} was not loaded: it refers to {', '.join(sorted(needed - trusted))[:300]}, which could execute "
        f"code. If you trust this checkpoint, list those names in the variable {TRUSTED_CLASSES}"
    )
