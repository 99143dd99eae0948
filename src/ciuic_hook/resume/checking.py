"""Records each rank's state with a script's saves and snapshots, and checks a resume against that record."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ciuic_hook.resume import record_files
from ciuic_hook.resume.recognition import Match
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.shared.snapshots.names import PRIVATE
from ciuic_hook.shared.verification import result
from ciuic_hook.shared.verification.result import Check
from ciuic_hook.shared.verification.steps import Steps
from ciuic_hook.shared.verification.tensors import local, sample
from ciuic_hook.verification.optimizers import Groups, changed_settings
from ciuic_hook.verification.reachable import Path, Reachable
from ciuic_hook.verification.state import State, names

FEATURE = "checking resumes"
STEPS = "comparing repeated steps"
_RECORD = "record 1"  # the key, and the version of its content
_FIXED = "-tensors"  # a snapshot's file is mapped anew whenever one of its tensors has another shape
_SMALL = 1 << 16  # bytes
_KEPT = 3
_FOR_STEPS = {result.OPTIMIZER, result.SCHEDULE, result.RATE, result.POSITION}  # only further steps need them
_RATES = {"learning_rate", "lr", "optimizer.lr", "base_lrs"}
_EXITED = b'[0, "exit", []]\n'  # the only line in the log of a save at which the program has ended itself


@dataclass(frozen=True)
class Findings:
    check: Check
    weights: Sequence[str] = ()  # those that differ
    in_checkpoint: Sequence[str] = (result.WEIGHTS,)  # of the check's names: the program's own may have them


class Checker:
    """Records and checks a rank's state. In order: `before_load`, `loaded`, `begin`, on a resume `conclude`."""

    def __init__(
        self, program: StateAdapter, rank: int, size: int, match: Match, report: Callable[..., None]
    ) -> None:
        """`report` gets the check of a repeated step that differs."""
        self._program, self._size, self._match, self._report = program, size, match, report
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
        self._applied = False  # the record's values are in place
        self._written: Any = None  # the optimizers as the newest checkpoint has them
        self._logs: list[str] = []
        self._position: Callable[[], object] = program.position_in_data
        self._log, self._precise, self._exact = "", _is_precise(program), True
        self.steps = Steps(self.step_differs, precise=self._precise)

    # -- recording

    def before_save(self) -> None:
        """The program's save may change the weights before or after it writes them."""
        self._before = sample(Reachable(self._program.models()).tensors)
        self._written = None

    def write(self, folder: str, step: int, *, whole: bool) -> bool:
        """For a checkpoint; False if a part is missing. `whole`: whatever room it leaves, as ciuic chose the step."""
        if self._state is None:
            return False
        log, path = os.path.join(folder, f"{self._file}.steps"), os.path.join(folder, self._file)
        content, tensors = self._record(self._state, log, set(map(id, self._program.unsaved().values())))
        now = content[_RECORD]["optimizers"]  # it is written again after the hooks that follow the save
        self._written = self._written or now
        content[_RECORD].update(before=self._before, optimizers=self._written, later=now["numbers"])
        spare = 0 if whole else 2 * self._size  # checkpoints of one rank's size, for the program's next saves
        tensors = _without(tensors, lambda: [self._saved_tensors(), self._program.saved_state()], self._state)
        complete = record_files.write(path, content, tensors, lambda: spare * self._program.host_bytes())
        self.steps.record(log, step)
        self._log = "" if whole else log
        return complete

    def exited(self) -> None:
        """The program ends itself."""
        with contextlib.suppress(OSError), open(self._log, "r+b") as file:
            file.write(b"" if file.read(1) else _EXITED)

    def files(self, others: Mapping[str, Any], log: str, step: int) -> dict[str, Any]:
        """This rank's files in a snapshot that has these `others`."""
        if self._state is None:
            raise RuntimeError("the training's state could not be read; see the log")
        self._logs.append(log)
        self.forget_steps(_KEPT)
        self.steps.record(log, step)
        content, tensors = self._record(self._state, log, ())
        tensors = _without(tensors, lambda: [others, self._saved_tensors()], self._state)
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
        self.steps.settle()
        models, parameter = program.models(), sys.modules["torch"].nn.Parameter
        record["weights"] = {
            at
            for at, it in tensors.items()
            if isinstance(it, parameter) and it.requires_grad and at[0] in models and not at[2:]
            if not state.is_made(at)
        }
        record.update(optimizers=program.optimizers().record(), settings=self._settings or [])
        record["unchecked"] += [(name,) for name in program.unchecked()]
        record.update(size=self._size, position=program.position_in_data(), log=log)
        own = {
            at: local(it) for at, it in tensors.items() if at not in record["weights"] or id(it) in unsaved
        }
        return {**program.private(), _RECORD: record}, own

    def _saved_tensors(self) -> list[Any]:
        models = self._program.models().values() if self._program.saves_frozen() else ()
        return [item for model in models for item in model.parameters() if not item.requires_grad]

    # -- resuming

    def read(self, folder: str) -> dict[str, Any]:
        """What `write` or a flush has left there, if it is whole. All ranks must restore the same kinds of state."""
        found = record_files.read(folder, self._file, self._file + _FIXED) if folder else {}
        with contextlib.suppress(KeyError, OSError):
            record, ranks = found[_RECORD], {f"{PRIVATE}{rank}" for rank in range(self._size)}
            record["partial"] = record["size"] != self._size or not ranks <= set(os.listdir(folder))
            with contextlib.suppress(OSError), open(os.path.join(folder, f"{PRIVATE}0.steps"), "rb") as log:
                record["last"] = log.read() == _EXITED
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
    def adds_parts(self) -> bool:
        """Whether the checkpoint may hold layers that the model will get only after its load."""
        return self.restores and bool(self.saved.get(_RECORD, {}).get("made", {}).get("parts"))

    @property
    def private(self) -> dict[str, Any]:
        """The adapter's part of the record, if it applies."""
        return self.saved if self.restores else {}

    @property
    def unrestored(self) -> list[str]:
        """After a failure of the check: what may lack the values that it had at the save."""
        record = self.saved.get(_RECORD) if self.restores and not self._applied else None
        return names(sorted(record["changed"] - record["weights"], key=str)) if record else []

    def before_load(self) -> None:
        """The optimizers exist, with the program's settings."""
        if self._settings is None:
            self._settings = self._program.optimizers().settings()

    def loaded(self) -> None:
        """Before the callbacks that begin a training."""
        program = self._program
        self.before_load()
        self._state = State(
            lambda data: Reachable(
                program.roots(),
                [*program.optimizers().objects, *program.ignored()],
                data,
                program.variables(),
            )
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

    def note_difference(self, name: str) -> None:
        """After `begin`: the program itself has another setting than at the save."""
        if not self._match.by_user:
            self._check = replace(self._check, lost=(*self._check.lost, name))

    def note_overwrite(self, step: int, path: str) -> None:
        """Code that runs again is about to replace this file from before the resume."""
        self._report(Check(step, lost=(os.path.basename(path),)), conclusive=True, first_pass=[])

    def note_position(self) -> None:
        """`conclude` compares the present position in the data, not a later one."""
        position = self._program.position_in_data()
        self._position = lambda: position

    def begin(self, step: int) -> None:
        """After those callbacks."""
        assert self._state is not None
        self._state.begin()
        self._check = check = replace(self._check, step=step)
        if not (record := self.saved.get(_RECORD)):
            return
        optimizers, lost = self._program.optimizers(), check.lost
        kept = self._state.continue_from(
            record, self._earlier, step, by_user=self._match.by_user or not self.restores
        )
        changed = [*check.changed, *names(kept)]
        if lost or optimizers.numbers() != self._numbers:  # a callback may load them, or set a new rate
            now = optimizers.compare(record["optimizers"])
            changed += [name for name in now if name not in lost]
            lost = tuple(name for name in now if name in lost)
        self._check = replace(check, lost=lost, changed=(*changed,))
        self._numbers, self._repeats = optimizers.numbers(), self.steps.expect(record["log"], step)
        self._restore()

    def restore(self) -> None:
        """Again, after callbacks that the first pass did not run at this point."""
        if self.has_record and self.restores:
            self._program.optimizers().set_numbers(self._numbers)
            self._restore()

    def _restore(self) -> None:
        self._applied = False
        if (record := self.saved.get(_RECORD)) and self._state and self.restores:
            # A program that has ended itself at this save would do so again with the same flags and counters.
            plain = not record.get("last") or self._program.is_complete()
            tensors = {**self.saved["tensors"], **self.saved.get(_FIXED, {})}
            self._restored += self._state.restore(record, tensors, self._program.device, plain=plain)
        self._applied = True

    def conclude(self) -> Findings:
        record, check, program = self.saved.get(_RECORD), self._check, self._program
        changed, lost = [*self._match.changed], [*self._match.lost]
        earlier, self.saved, self.earlier = self._earlier, {}, {}
        if record is None or self._state is None:
            return Findings(Check(check.step, (), (*changed,), (*lost,), (result.EVERYTHING,)), (), ())
        resized = record["size"] != self._size
        paths, passed = self._state.compare(record, resized=resized)
        weights = [path for path in paths if path in record["weights"] and path not in self._state.absent]
        paths = [path for path in paths if path not in weights]
        if record.get("last"):  # it has chosen to begin again with these, as it does without ciuic
            passed += [path for path in paths if path not in record["samples"]]
            paths = [path for path in paths if path in record["samples"]]
        lost, unchecked = (
            [*[result.WEIGHTS] * bool(weights), *lost, *check.lost, *names(paths)],
            names(passed),
        )
        if resized and result.OPTIMIZER in lost:
            unchecked.append(lost.pop(lost.index(result.OPTIMIZER)))
        if record["position"] != (position := self._position()):
            lost.append(result.POSITION)
        elif position is None and not (self._repeats or program.is_complete()):
            unchecked.append(result.POSITION)
        if {*changed} - {result.DATA} or result.RATE in check.changed:  # the schedule may follow them
            lost = [name for name in lost if name not in {result.RATE, result.SCHEDULE}]
        if program.is_complete():
            lost = [name for name in lost if name not in _FOR_STEPS]
        changed += [name for name in check.changed if not name.startswith("arguments.")]
        self._exact = not lost
        if (changed and self._match.by_user) or resized:
            self.steps.forget()
        changed = [result.RATE if name in _RATES else name for name in changed]
        restored = [
            name for name in names(self._restored) if name not in {*lost, *unchecked, "model.training"}
        ]
        found: Any = (tuple(dict.fromkeys(item)) for item in (restored, changed, lost, unchecked))
        elsewhere = self._elsewhere(record, earlier, paths)
        if result.POSITION in lost and not (changed or resized or earlier.get("position") == result.POSITION):
            elsewhere.append(result.POSITION)
        return Findings(Check(check.step, *found), [str(path[-1]) for path in weights], elsewhere)

    def _elsewhere(self, record: dict[str, Any], earlier: dict[str, Any], paths: list[Path]) -> list[str]:
        """What had not changed by the program's newest checkpoint, or may be among what its own code adds to that."""
        missing = names(path for path in paths if path in record["changed"] or path in record.get("lost", ()))
        if self._program.adds_state():
            return [*missing, *names(record["iterators"]), result.OPTIMIZER, result.SCHEDULE, result.RATE]
        known = names([*earlier["changed"], *earlier.get("lost", ())]) if earlier else missing
        return [name for name in missing if name not in known]

    @property
    def _earlier(self) -> dict[str, Any]:
        return dict(self.earlier.get(_RECORD, {}))

    def note_batch(self, step: int, batch: Any) -> None:
        self.steps.note(step, result.BATCH, batch)

    def note_loss(self, step: int, loss: Any) -> None:
        if self._state and (paths := self._state.iterators.restarted(step)):
            self._report(Check(self._check.step, lost=(*names(paths),)), conclusive=True, first_pass=[])
            self._exact = False  # that loss is accepted, and other batches follow from it
        self.steps.note(step, result.RATE, self._program.optimizers().rates())
        self.steps.note(step, result.LOSS, loss)

    def step_differs(self, step: int, what: tuple[str, ...], first_pass: list[Any]) -> None:
        """On a GPU, the same batch may give another loss without any loss of state."""
        noise = (
            what == (result.LOSS,) and not self._precise and any(it[1] == result.BATCH for it in first_pass)
        )
        check = Check(self._check.step, repeated_step=step, differs=what)
        self._report(check, conclusive=self._exact and not noise, first_pass=first_pass)


def _is_precise(program: StateAdapter) -> bool:
    types = (str(item.dtype) for model in program.models().values() for item in model.parameters())
    return program.device.type == "cpu" and "16" not in next(types, "") and not program.is_mixed_precision()


def _without(tensors: dict[Path, Any], saved: Callable[[], Any], state: State) -> dict[Path, Any]:
    """Leaves out the large ones that are saved anyway, and that a new process has a place for."""
    large = {path for path, item in tensors.items() if item.nbytes > _SMALL and not state.is_made(path)}
    held = {item.data_ptr() for item in _tensors_in(saved())} if large else set()
    return {path: item for path, item in tensors.items() if path not in large or item.data_ptr() not in held}


def _tensors_in(value: Any) -> Iterator[Any]:
    if sys.modules["torch"].is_tensor(value) and (part := local(value)) is not None:
        yield part
    elif isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item)
