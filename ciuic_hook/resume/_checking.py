"""Records each rank's state with a script's saves and snapshots, and checks a resume against that record."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

from ciuic_hook._runtime.snapshots.names import PRIVATE
from ciuic_hook._runtime.verification import result
from ciuic_hook._runtime.verification.optimizers import Groups, changed_settings
from ciuic_hook._runtime.verification.reachable import Path, Reachable
from ciuic_hook._runtime.verification.result import Check
from ciuic_hook._runtime.verification.state import State, names
from ciuic_hook._runtime.verification.steps import Steps
from ciuic_hook._runtime.verification.tensors import local, sample
from ciuic_hook.resume._program import Program

FEATURE = "checking resumes"
STEPS = "comparing repeated steps"
_RECORD = "record 1"  # the key, and the version of its content
_FIXED = "-tensors"  # a snapshot's file is mapped anew whenever one of its tensors has another shape
_SMALL = 1 << 16  # bytes
_WITH_A_SAVE = 64 << 20  # at most so many bytes of tensors accompany a regular save
_KEPT = 3
_NAMED = 8


class Checker:
    """One rank's, for one training. In order: `before_load`, `loaded`, `begin`, and for a resume `conclude`."""

    def __init__(self, program: Program, rank: int, size: int, report: Callable[[Check], None]) -> None:
        self._program, self._size, self._report = program, size, report
        self._file = f"{PRIVATE}{rank}"
        self.saved: dict[str, Any] = {}  # what was recorded with the state that is loaded
        self.earlier: dict[str, Any] = {}  # with the program's own newest checkpoint, if that is another
        self.automatic = self.keeps_changes = True
        self.ignores_rate = False  # another learning rate is not the user's change
        self._state: State | None = None
        self._settings: Groups | None = None
        self._numbers: Groups = []
        self._before: dict[Any, Any] = {}
        self._check, self._restored, self._repeats = Check(0), list[Path](), False
        self._written: Any = None  # the optimizers as the newest checkpoint has them
        self._logs: list[str] = []
        self.steps = Steps(self._step_differs, precise=_is_precise(program))

    # -- recording

    def before_save(self) -> None:
        """The program's save may change the weights before or after it writes them."""
        self._before = sample(Reachable(self._program.models()).tensors)
        self._written = None

    def write(self, folder: str, step: int, *, whole: bool) -> None:
        """For a checkpoint. `whole`: however large, since the program has not chosen this step."""
        if self._state is None:
            return
        log, path = os.path.join(folder, f"{self._file}.steps"), os.path.join(folder, self._file)
        content, tensors = self._record(self._state, log, set(map(id, self._program.unsaved().values())))
        now = content[_RECORD]["optimizers"]  # it is written again after the hooks that follow the save
        self._written = self._written or now
        content[_RECORD].update(
            before=self._before, chosen=not whole, optimizers=self._written, later=now["numbers"]
        )
        room, content["tensors"] = _WITH_A_SAVE, {}
        for group in _by_size(_without(tensors, self._saved_parameters)):
            room -= sum(item.nbytes for item in group.values())
            if whole or room >= 0:
                content["tensors"].update({key: _compact(item) for key, item in group.items()})
        os.makedirs(folder, exist_ok=True)
        try:
            with open(f"{path}.partial", "wb") as file:
                sys.modules["torch"].serialization.save(content, file)  # a program may replace torch.save
            os.replace(file.name, path)
        except (OSError, RuntimeError):  # the disk is full, and the program's next save needs the room
            shutil.rmtree(folder, ignore_errors=True)
        self.steps.record(log, step)

    def files(self, others: Mapping[str, Any], log: str, step: int) -> dict[str, Any]:
        """This rank's files in a snapshot that has these `others`."""
        if self._state is None:
            raise RuntimeError("the training's state could not be read; see the log")
        self._logs.append(log)
        self.forget_steps(_KEPT)
        self.steps.record(log, step)
        content, tensors = self._record(self._state, log, ())
        tensors = _without(tensors, lambda: [others, self._saved_parameters()])
        fixed = {
            path: tensors.pop(path) for path in list(tensors) if self._state.is_fixed(path, tensors[path])
        }
        return {self._file: {**content, "tensors": tensors}, self._file + _FIXED: {_FIXED: fixed}}

    def forget_steps(self, kept: int = 0) -> None:
        while len(self._logs) > kept:
            with contextlib.suppress(OSError):
                os.unlink(self._logs.pop(0))

    def _record(self, state: State, log: str, unsaved: Collection[int]) -> tuple[Any, dict[Path, Any]]:
        program = self._program
        record, tensors = state.record()
        models, parameter = program.models(), sys.modules["torch"].nn.Parameter
        record["weights"] = {
            at
            for at, it in tensors.items()
            if isinstance(it, parameter) and it.requires_grad and at[0] in models and not at[2:]
        }
        record.update(optimizers=program.optimizers().record(), settings=self._settings or [])
        record.update(size=self._size, position=program.position_in_data(), log=log)
        own = {
            at: local(it) for at, it in tensors.items() if at not in record["weights"] or id(it) in unsaved
        }
        return {**program.private(), _RECORD: record}, own

    def _saved_parameters(self) -> list[Any]:
        models = self._program.models().values() if self._program.saves_frozen() else ()
        return [item for model in models for item in model.parameters() if not item.requires_grad]

    # -- resuming

    def read(self, folder: str) -> dict[str, Any]:
        """What `write` or a flush has left there, if it is whole. All ranks must restore the same kinds of state."""
        found: dict[str, Any] = {}
        for name in (self._file, self._file + _FIXED) if folder else ():
            with contextlib.suppress(Exception), open(os.path.join(folder, name), "rb") as file:
                found.update(sys.modules["torch"].serialization.load(file, "cpu", weights_only=False))
        with contextlib.suppress(KeyError, OSError):
            record, ranks = found[_RECORD], {f"{PRIVATE}{rank}" for rank in range(self._size)}
            record["partial"] = record["size"] != self._size or not ranks <= set(os.listdir(folder))
            log = os.path.join(folder, f"{PRIVATE}0.steps")
            record["last"] = record.get("chosen") and not (os.path.exists(log) and os.path.getsize(log))
            return found
        return {}

    @property
    def restores(self) -> bool:
        return self.automatic and not self.saved.get(_RECORD, {}).get("partial")

    @property
    def has_record(self) -> bool:
        return _RECORD in self.saved

    @property
    def has_weights(self) -> bool:
        """Whether the record holds all trained weights."""
        weights = self.saved.get(_RECORD, {}).get("weights")
        return bool(weights) and weights <= self.saved["tensors"].keys()

    @property
    def private(self) -> dict[str, Any]:
        """The adapter's part of the record, if it applies."""
        return self.saved if self.restores else {}

    def before_load(self) -> None:
        """The optimizers exist, with the program's settings."""
        if self._settings is None:
            self._settings = self._program.optimizers().settings()

    def loaded(self) -> None:
        """Before the callbacks that begin a training."""
        program = self._program
        self.before_load()
        self._state = State(
            lambda data: Reachable(program.roots(), [*program.optimizers().objects, *program.ignored()], data)
        )
        if record := self.saved.get(_RECORD):
            optimizers, settings = program.optimizers(), (record["settings"], self._settings or [])
            for old, new in zip(*settings) if self.ignores_rate else ():
                new.update({key: old[key] for key in old.keys() & {"lr"}})
            lost, changed = optimizers.compare(record["optimizers"]), changed_settings(*settings)
            if self.restores and not lost and "later" in record:
                optimizers.set_numbers(record["later"])
            if changed and self.keeps_changes and result.RATE not in lost:
                optimizers.keep_changes(*settings)
            self._check, self._numbers = Check(0, lost=(*lost,), changed=(*changed,)), optimizers.numbers()

    def begin(self, step: int) -> None:
        """After those callbacks."""
        assert self._state is not None
        self._state.begin()
        self._check = check = replace(self._check, step=step)
        if not (record := self.saved.get(_RECORD)):
            return
        optimizers, lost = self._program.optimizers(), check.lost
        changed = [*check.changed, *names(self._state.continue_from(record, self._earlier, step))]
        if lost or optimizers.numbers() != self._numbers:  # a callback may load them, or set a new rate
            now = optimizers.compare(record["optimizers"])
            changed += [name for name in now if name not in lost]
            lost = tuple(name for name in now if name in lost)
        self._check = replace(check, lost=lost, changed=(*changed,))
        self._numbers, self._repeats = optimizers.numbers(), self.steps.expect(record["log"])
        self._restore()

    def restore(self) -> None:
        """Again, after callbacks that the first pass did not run at this point."""
        if self.has_record and self.restores:
            self._program.optimizers().set_numbers(self._numbers)
            self._restore()

    def _restore(self) -> None:
        if (record := self.saved.get(_RECORD)) and self._state and self.restores:
            # A program that has ended itself at this save would do so again with the same flags and counters.
            plain = not record.get("last") or self._program.is_complete()
            tensors = {**self.saved["tensors"], **self.saved.get(_FIXED, {})}
            self._restored += self._state.restore(record, tensors, self._program.device, plain=plain)

    def conclude(self, changed: Collection[str], lost: Collection[str]) -> tuple[Check, list[str], bool]:
        """The findings with the given ones, the weights that differ, and whether the earlier checkpoint may be exact."""
        record, check, program = self.saved.get(_RECORD), self._check, self._program
        earlier, self.saved, self.earlier = self._earlier, {}, {}
        if record is None or self._state is None:
            return Check(check.step, (), (*changed,), (*lost,), (result.EVERYTHING,)), [], False
        paths, resharded = self._state.compare(record)
        weights = [path for path in paths if path in record["weights"] and path not in self._state.absent]
        lost, unchecked = [*lost, *check.lost, *names(paths)], names([*record["iterators"], *resharded])
        if record["size"] != self._size and result.OPTIMIZER in lost:
            unchecked.append(lost.pop(lost.index(result.OPTIMIZER)))
        if record["position"] != (position := program.position_in_data()):
            lost.append(result.POSITION)
        elif position is None and not (self._repeats or program.is_complete()):
            unchecked.append(result.POSITION)
        if {*changed} - {result.DATA} or result.RATE in check.changed:  # the schedule may follow them
            lost = [name for name in lost if name not in {result.RATE, result.SCHEDULE}]
        changed = [*changed, *(name for name in check.changed if not name.startswith("arguments."))]
        if changed or record["size"] != self._size:
            self.steps = Steps(self._step_differs, precise=False)
        changed = [
            result.RATE if name in {"learning_rate", "lr", "optimizer.lr", "base_lrs"} else name
            for name in changed
        ]
        restored = [name for name in names(self._restored) if name not in {*lost, "model.training"}]
        found = (tuple(dict.fromkeys(item))[:_NAMED] for item in (restored, changed, lost, unchecked))
        missing = set(names(path for path in paths if path in record["changed"]))
        newly = bool(earlier) and not missing <= set(names(earlier["changed"]))
        newly |= lost == [result.POSITION] and not changed and record["size"] == self._size
        better = newly or (bool(missing or record["iterators"]) and program.saves_more())
        return Check(check.step, *found), [str(path[-1]) for path in weights], better  # type: ignore[arg-type]

    @property
    def _earlier(self) -> dict[str, Any]:
        return dict(self.earlier.get(_RECORD, {}))

    def note_batch(self, step: int, batch: Any) -> None:
        self.steps.note(step, result.BATCH, batch)

    def note_loss(self, step: int, loss: Any) -> None:
        self.steps.note(step, result.RATE, self._program.optimizers().rates())
        self.steps.note(step, result.LOSS, loss)

    def _step_differs(self, step: int, what: tuple[str, ...]) -> None:
        self._report(Check(self._check.step, repeated_step=step, differs=what))


def _is_precise(program: Program) -> bool:
    types = (str(item.dtype) for model in program.models().values() for item in model.parameters())
    return program.device.type == "cpu" and "16" not in next(types, "") and not program.is_mixed_precision()


def _without(tensors: dict[Path, Any], saved: Callable[[], Any]) -> dict[Path, Any]:
    """Leaves out the large ones that are saved anyway."""
    large = {path for path, item in tensors.items() if item.nbytes > _SMALL}
    held = {item.data_ptr() for item in _tensors_in(saved())} if large else set()
    return {path: item for path, item in tensors.items() if path not in large or item.data_ptr() not in held}


def _tensors_in(value: Any) -> Iterator[Any]:
    if sys.modules["torch"].is_tensor(value) and (part := local(value)) is not None:
        yield part
    elif isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item)


def _by_size(tensors: dict[Path, Any]) -> list[dict[Path, Any]]:
    """By attribute, so that none is saved in part."""
    groups: dict[Path, dict[Path, Any]] = {}
    for path, item in tensors.items():
        groups.setdefault(path[:2], {})[path] = item
    return sorted(groups.values(), key=lambda group: sum(item.nbytes for item in group.values()))


def _compact(tensor: Any) -> Any:
    """`torch.save` writes the whole storage of a view."""
    return (
        tensor.detach().to("cpu", copy=True)
        if tensor.untyped_storage().size() > tensor.nbytes
        else tensor.data
    )
