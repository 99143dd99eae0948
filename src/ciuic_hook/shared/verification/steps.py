"""Records the first steps after each save, and compares a resumed training's steps with them. Never waits for a device."""

from __future__ import annotations

import contextlib
import json
import math
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any

from ciuic_hook.shared.measuring.readback import Readback, capturing
from ciuic_hook.shared.verification.result import BATCH, LOSS, RATE
from ciuic_hook.shared.verification.tensors import local

COMPARED = 5  # steps
_LEAVES, _VALUES = 16, 512  # of a batch, and of each of its tensors
_LOSS_FLOOR = 1e-4
_Values = dict[str, list[float]]  # by BATCH, RATE and LOSS
_Pass = list[list[Any]]  # of a step, one of those, and its values


class Steps:
    """Records and compares a rank's steps. Step N follows the save of N - 1; a step's first value counts."""

    def __init__(self, differs: Callable[[int, tuple[str, ...], _Pass], object], *, precise: bool) -> None:
        """`differs` is called at most once. `precise`: the training computes in 32 bits on a CPU."""
        self._differs, self._tolerance = differs, 2e-3 if precise else 2e-2
        self.known: _Pass = []  # from an earlier start's `differs`
        self._files: dict[str, int] = {}  # the step of each one's save
        self._first: dict[int, _Values] = {}
        self._again: dict[int, _Values] = {}
        self._noted: dict[str, int] = {}
        self._readback = Readback()

    def record(self, path: str, step: int) -> None:
        """Write the steps after `step` to a new file. Removing it ends that."""
        self._files = {name: at for name, at in self._files.items() if step <= at + COMPARED}
        with contextlib.suppress(OSError), open(path, "wb"):
            self._files[path] = step

    def expect(self, path: str, after: int = 0) -> bool:
        """Compare the steps `after` this one with a file of `record`. False if it has no batch."""
        lines: _Pass = []
        with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
            lines.extend(map(json.loads, file))
        with contextlib.suppress(ValueError, TypeError):
            for step, kind, values in (*lines, *(item for item in self.known if item[0] > after)):
                self._first.setdefault(step, {})[kind] = values
        # Without its loss, an interrupted step cannot show that a difference in its batch is harmless.
        self._first = {step: item for step, item in self._first.items() if LOSS in item} or self._first
        return any(BATCH in item for item in self._first.values())

    def forget(self) -> None:
        """The steps are meant to differ."""
        self._first = {}

    def settle(self) -> None:
        """When the device has just been waited for: no save or snapshot may follow a step that differs."""
        self._readback.poll()

    def note(self, step: int, kind: str, value: Any) -> None:
        """`value`: a batch, a list of learning rates, or a loss, which comes last."""
        if self._noted.get(kind) == step or capturing():
            return
        self._noted[kind] = step
        self._readback.poll()
        if step not in self._first and not self._paths(step):
            return
        torch, leaves = sys.modules["torch"], list(islice(numbers_of(value), _LEAVES))
        tensors = [item for item in leaves if not isinstance(item, float)]
        stacked = torch.stack([it for it in tensors if it.device == tensors[0].device]) if tensors else None
        plain = [item for item in leaves if isinstance(item, float)]
        self._readback.add(stacked, partial(self._arrived, step, kind, plain))

    def _paths(self, step: int) -> list[str]:
        return [path for path, at in self._files.items() if at < step <= at + COMPARED]

    def _arrived(self, step: int, kind: str, plain: list[float], read: list[float] | None) -> None:
        values = plain + (read or [])
        for path in self._paths(step):
            with contextlib.suppress(OSError), open(path, "r+b") as file:
                file.seek(0, 2)
                file.write(json.dumps([step, kind, values]).encode() + b"\n")
        if (first := self._first.get(step)) is None:
            return
        again = self._again.setdefault(step, {})
        again.setdefault(kind, values)  # the program may go back by itself, as to try a smaller batch
        if again.keys() >= first.keys() and (
            found := differences(first, again, self._tolerance * len(self._again))
        ):
            known = [[at, *item] for at, values in self._first.items() for item in values.items()]
            self._first = {}
            self._differs(step, found, known)


def differences(first: _Values, again: _Values, tolerance: float) -> tuple[str, ...]:
    """A batch may hold a time or an id that training ignores, so it counts as equal if the loss is identical."""

    def equal(kind: str, relative: float, absolute: float = 0.0) -> bool:
        return len(first[kind]) == len(again[kind]) and all(
            math.isclose(old, new, rel_tol=relative, abs_tol=absolute) or not math.isfinite(old)
            for old, new in zip(first[kind], again[kind])
        )

    if not all(map(math.isfinite, first.get(LOSS, ()))):
        return ()  # no reference: after NaN, DeepSpeed skips updates, and its schedule stands still
    limits = {BATCH: (1e-5, 0.0), RATE: (1e-6, 0.0), LOSS: (tolerance, _LOSS_FLOOR)}
    if any(first.get(LOSS, ())) and equal(LOSS, 1e-6):
        del limits[BATCH]
    return tuple(kind for kind, limit in limits.items() if kind in first and not equal(kind, *limit))


def numbers_of(value: Any) -> Iterator[Any]:
    """One for each tensor, text or number: a float, or a tensor on a GPU. They do not reveal a sample."""
    torch = sys.modules["torch"]
    if isinstance(value, torch.Tensor):
        if (tensor := local(value)) is not None and tensor.device.type in {"cpu", "cuda"}:
            flat = tensor.detach().flatten()[:: tensor.numel() // _VALUES | 1].real.double()
            if len(flat) != 1:
                flat = flat.abs() * torch.arange(1, len(flat) + 1, device=flat.device)
            yield flat.sum() if flat.is_cuda else float(flat.sum())
    elif isinstance(value, (int, float)):
        yield float(value)
    elif isinstance(value, str):
        yield float(zlib.crc32(value.encode(errors="replace")))
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from numbers_of(value[key])
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from numbers_of(item)
