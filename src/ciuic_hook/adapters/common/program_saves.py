"""Observes a program's own calls that save and load through DeepSpeed, Accelerate, Fabric or torch's DCP.

Only the outermost call counts. Rank 0 records it; a checkpoint's path is what the library's load takes.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common.steps import steps
from ciuic_hook.resume.matching import stable
from ciuic_hook.resume.run_context import RunContext, current_context, stop
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.measuring.stopwatch import saving
from ciuic_hook.shared.programs import OBSERVED
from ciuic_hook.shared.progress import Phase, default_store
from ciuic_hook.shared.saves.ledger import DCP, ENGINE, FABRIC, Kind, LedgerEntry, newest, of_kind
from ciuic_hook.shared.saves.protection import SMALL, stamps
from ciuic_hook.shared.snapshots.capture import capturing
from ciuic_hook.shared.training.weights import is_sharded

FEATURE = "recording the program's checkpoints"
REQUESTED = "requested"  # the reason of a save that the hook has made
OF_ONE_RANK = re.compile(r"random_states_\d|dl_state_dict")
_NUMBERED = re.compile(r"(?:^|step|epoch|iter|checkpoint|ckpt)[a-z]*[-_=]?\d+$", re.IGNORECASE)
_BEST = re.compile(r"(?<![a-z])best", re.IGNORECASE)
_STATE = re.compile(
    r"(?:state|latest|last|resume|position|progress)[^.]*(?:\.(?:json|txt|ya?ml|pth?|pkl))?$", re.IGNORECASE
)
_LOG = re.compile(r"\.(?:log|out|err|jsonl|csv)$|tfevents")
_POLL_S, _EXIT_S = 0.02, 60.0
_UNFINISHED = 3  # an older save has failed
calling: set[int] = set()  # the threads that are inside an observed call


@dataclass
class Call:
    """It writes `path`, which DeepSpeed loads by its parent. Without `joint`, ranks return one by one."""

    framework: str
    path: str
    step: int | None
    joint: bool = True
    shared: bool = True  # all nodes see the same files
    again: Callable[[int], Call | None] | None = None  # the same call at another step, if it has a name
    run: Callable[[], Any] = bool
    reason: str = ""
    weights_only: bool = False
    one_folder: bool = False  # every rank must name the same path, which the library does not check


def place() -> tuple[int, int]:
    """Rank and world size."""
    dist = sys.modules["torch"].distributed
    return (dist.get_rank(), dist.get_world_size()) if default_store() else (int(os.getenv("RANK") or 0), 1)


def whole(path: str) -> str:
    """The checkpoint of which `step-10/model` is a part."""
    parent, name = os.path.split(path)
    return parent if _NUMBERED.search(os.path.basename(parent)) and not re.search(r"\d", name) else path


def _fitness(path: str, weights_only: bool) -> int:
    """How well a save suits a resume: an export least, then the best model so far."""
    return 0 if weights_only else 1 if _BEST.search(os.path.join(*path.split(os.sep)[-2:])) else 2


class Save:
    """Tracks one checkpoint on rank 0. The program may still add files or rename it, until its next step."""

    def __init__(self, job: RunContext | None, call: Call, path: str, key: str) -> None:
        self.call, self.path, self._job, self._key = call, path, job, key
        self.waits: list[Callable[[], bool]] = []
        self.moved_on = self.written = False
        self._store, self._size, self._broken = default_store(), place()[1], watch.broken
        self._lock, self._inode, self._serial = threading.Lock(), 0, time.time_ns()
        self.before = self.at_return = self.files()
        self._recorded: dict[str, list[int]] = {}
        self._beside = self._state_beside()
        self._own = call.framework == ENGINE or not self.before or _NUMBERED.search(os.path.basename(path))
        if job is not None and self._own:  # a folder that holds other things is never set aside
            job.report(self._entry(Kind.SAVING, path))

    def files(self) -> dict[str, list[int]]:
        return {
            name: value for name, value in stamps(self.path, [self.path]).items() if not _LOG.search(name)
        }

    def _state_beside(self) -> dict[str, list[int]]:
        """Files such as `state.json` next to the checkpoint. Only a kept copy survives their next change."""
        parent = os.path.dirname(self.path)
        if self._job is None or not self._job.settings.protect or not os.path.isdir(parent):
            return {}
        names = (item for item in os.scandir(parent) if _STATE.search(item.name) and "log" not in item.name)
        found = stamps(parent, [item.path for item in names if item.is_file(follow_symlinks=False)])
        return {name: value for name, value in found.items() if value[0] < SMALL}

    def returned(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._inode = os.stat(self.path).st_ino
        self.at_return, self.written = self.files(), True

    def callers(self) -> int:
        """The ranks that have begun this save."""
        return self._size if self.call.joint or not self._store else self._store.add(self._key + "/in", 0)

    def _complete(self, alone: bool) -> bool:
        """A script may call `save_state` on some ranks only. The next step shows that no other will."""
        if not self.written or not all(done() for done in self.waits):
            return False
        if self.path != self.call.path and not self.moved_on:  # another part may follow
            return False
        if self.call.joint or not self._store or self._recorded:
            return True
        finished = self._store.add(self._key + "/out", 0)
        return bool(finished == (self.callers() if self.moved_on or alone else self._size))

    def poll(self, *, alone: bool = False) -> bool:
        """Record it if it is complete, and again if it has changed. Whether it is complete."""
        with self._lock:
            if not self._complete(alone):
                return False
            parent = os.path.dirname(self.path)
            if not os.path.exists(self.path) and os.path.isdir(parent):
                renamed = (item.path for item in os.scandir(parent) if item.inode() == self._inode)
                self.path, self._recorded = next(renamed, self.path), {}
            name, files = os.path.basename(self.path), {}
            for file, value in self.files().items():
                if self._own or value != self.before.get(file) or OF_ONE_RANK.match(file):
                    files[os.path.normpath(os.path.join(name, file))] = value  # "." if it is a file
            files.update(
                item for item in self._state_beside().items() if item[1] != self._beside.get(item[0])
            )
            common = {file: value for file, value in files.items() if not OF_ONE_RANK.search(file)}
            if self._job is not None and common and common != self._recorded:
                self._recorded, engine = common, self.call.framework == ENGINE
                files.update(stamps(parent, [os.path.join(parent, "latest")] if engine else []))
                save = self._entry(Kind.SAVED, parent if engine else self.path)
                save = replace(save, step=self.call.step, files=files if self.call.shared else {})
                facts = {"weights_only": True} if self.call.weights_only else {}
                self._job.saved(replace(save, reason=self.call.reason, source=facts), _broken=self._broken)
            return True

    def _entry(self, kind: Kind, path: str) -> LedgerEntry:
        assert self._job is not None
        self._serial += 1
        facts = {"training": self.call.framework, "framework": self.call.framework, "serial": self._serial}
        return self._job.entry(kind, folder=os.path.dirname(self.path), path=path, **facts)


class Observer:
    """Tracks the program's own saves and loads, one instance per `RunContext`. Only rank 0 holds a `Save`."""

    def __init__(self, job: RunContext) -> None:
        self._job, self._records = job, not job.settings.pattern  # the user's pattern says what counts
        self.last: tuple[Call, Save | None] | None = None  # the newest save, and rank 0's view of it
        self._open: list[Save] = []
        self._calls: Counter[str] = Counter()
        self._loaded: set[str] = set()
        self._preferred = (0, "")  # the fitness and the series of the checkpoints that it would resume from
        if save := newest(job.entries(), Kind.SAVED):
            self._preferred = _fitness(save.path, "weights_only" in save.source), _series(save.path)
        self._step = 0  # the highest that was loaded
        self._announced, self._saver, self._alone = "", "", False
        self.blind = False
        withdrawn = any(not item.framework for item in of_kind(job.entries(), Kind.STARTED))
        steps.fresh = self._records and not (withdrawn or newest(job.entries(), Kind.SAVED))
        atexit.register(attempt, FEATURE, self.settle, _EXIT_S)

    def announce(self, framework: str) -> None:
        """The program trains with this library, so its checkpoints will probably be seen."""
        steps.framework = steps.framework or framework
        if self._announced != framework and not self._saver:
            self._announced = framework
            self.report(framework)

    def report(self, framework: str, **facts: Any) -> None:
        if self._records and place()[0] == 0:
            self._job.report(self._job.entry(Kind.STARTED, training=framework, framework=framework, **facts))

    def stepped(self, optimizer: Any) -> None:
        first = optimizer is not None and not (steps.count or self._announced)
        if first and uses_dcp() and is_sharded(optimizer):
            self.announce(DCP)
        if self._open:
            self.settle()

    def saved_otherwise(self) -> None:
        """It has written a file by itself. Until it saves through the library, a restart would begin at step 0."""
        if self._announced and not self._saver and steps.trained:
            self._saver = "?"
            if newest(self._job.entries(), Kind.SAVED) is None:
                self.report("")

    def cannot_see_end(self) -> None:
        """DeepSpeed's decoupled engine goes on writing after the call."""
        self.report(self._saver or ENGINE, reason="asynchronous")
        self._records, self.blind = False, True
        self._open.clear()

    def loaded(self, framework: str, path: str, step: int | None = None) -> LedgerEntry | None:
        """`step`: if the library knows it. Returns the record of that checkpoint."""
        path = os.path.realpath(path)
        saves = [item for item in of_kind(self._job.entries(), Kind.SAVED) if item.training in OBSERVED]
        save = next((item for item in reversed(saves) if path in _paths(item)), None)
        if step is None:
            steps.framework = steps.framework or (framework if save else "")
            steps.load(step := save.step if save else None, path)
        self._loaded.add(path)
        self._step = max(self._step, step or 0)
        if step and not self._calls:
            self._announced = framework
            self.report(framework, step=step)
        return save

    def _is_secondary(self, call: Call, path: str) -> bool:
        """An export or a best model beside the regular checkpoints, unless the program has resumed from one."""
        fitness, series = _fitness(path, call.weights_only), _series(path)
        known = series == self._preferred[1] or series in map(_series, self._loaded)
        if fitness < self._preferred[0] and not known and call.framework != ENGINE:
            return True
        self._preferred = fitness, series
        return False

    def begin(self, call: Call) -> str:
        """Returns the key under which the ranks count themselves; "" for a save that is not recorded."""
        steps.framework = steps.framework or call.framework
        path = call.path if call.framework in {ENGINE, FABRIC} else whole(call.path)
        call.weights_only &= path == call.path  # the optimizer may be another part
        if self._is_secondary(call, path):
            return ""
        name = f"{path}/{call.step}"
        self._calls[name] += 1
        key, save = f"ciuic/{self._job.at}/{self._job.launch}/{name}/{self._calls[name]}", None
        if not call.joint and (store := default_store()):
            store.add(key + "/in", 1)
        self._is_split(call)
        if place()[0] == 0:  # the others write no large file before it has joined them
            save = next((item for item in self._open if item.path == path and not item.moved_on), None)
            if save is None or path == call.path:
                self.settle()
                self._check_resumed(call.framework, path, call.step)
                if self._saver != call.framework and ENGINE not in {call.framework, self._saver}:
                    self.report(call.framework)
                save = Save(self._job if self._records else None, call, path, key)
                self._open = [*self._open[-_UNFINISHED:], save]
            save.written = False
            if self._records:
                self._job.protection.detach(call.path)
        self.last, self._saver = (call, save), call.framework
        return key

    def _is_split(self, call: Call) -> bool:
        """Every rank asks before the call, so the answer is final after its barrier."""
        if not call.one_folder or (store := default_store()) is None:
            return False
        key = f"ciuic/{self._job.at}/{self._job.launch}/path/{sum(self._calls.values())}"
        first = os.path.realpath(os.fsdecode(store.compare_set(key, "", os.fsencode(call.path))))
        return bool(store.add(key + "/others", int(first != os.path.realpath(call.path))))

    def end(self, key: str, done: Callable[[], bool] | None) -> None:
        """`done`: whether what the call has left to the background has succeeded."""
        assert self.last is not None
        call, save = self.last
        if done is None:
            self._job.protection.reattach()
        if not call.joint and (store := default_store()):
            store.add(key + "/out", 1)
        if save is not None and self._is_split(call):
            self._job.report(self._job.entry(Kind.SPLIT, serial=0, path=save.path))
        elif save is not None and save in self._open:
            save.waits += filter(None, [done])
            save.returned()
            if not save.poll(alone=self._alone):
                threading.Thread(target=attempt, args=(FEATURE, self._await, save), daemon=True).start()

    def _await(self, save: Save) -> None:
        with contextlib.suppress(RuntimeError):  # the store's host has exited
            while save in self._open and not save.poll():
                time.sleep(_POLL_S)

    def settle(self, seconds: float = 0.0) -> None:
        """The program has gone on. `seconds`: it is leaving, and other ranks may still be writing."""
        deadline = time.monotonic() + seconds
        for save in list(self._open):
            save.moved_on |= not (seconds and hasattr(sys, "last_value"))
            with contextlib.suppress(RuntimeError):
                while not (done := save.poll()) and save.moved_on and save.written and not save.waits:
                    if time.monotonic() >= deadline:
                        break
                    time.sleep(_POLL_S)
                if done:
                    self._open.remove(save)
                    self._alone = not seconds and save.callers() == 1

    def _check_resumed(self, framework: str, path: str, step: int | None) -> None:
        """A program may pass over a save that it did not make itself."""
        saves = of_kind(self._job.entries(), Kind.SAVED, framework)
        save = next((item for item in reversed(saves) if item.reason != REQUESTED or not self._loaded), None)
        if save is None or saves[-1].at == self._job.at or not (self._job.settings.protect and self._records):
            return
        start = math.inf if steps.loaded and not steps.start and save.step is None else steps.start or 0
        behind = max(self._step, start) < (1 if save.step is None else save.step)
        if framework == ENGINE:
            same = _series(os.path.dirname(path), f"0*{step}") == _series(save.folder, f"0*{save.step}")
        else:
            same = _series(path) == _series(save.path)
        latest = {_series(item.path): item for item in saves}.values() if framework != ENGINE else ()
        if behind and same and not any(_paths(item) & self._loaded for item in (save, *latest)):
            stop(self._job.refusal(Kind.BEHIND, save))


def _paths(save: LedgerEntry) -> set[str]:
    names = save.files if save.training == ENGINE else [save.path]
    return {os.path.realpath(os.path.join(save.folder, name)) for name in names}


def _series(folder: str, number: str = r"\d+") -> str:
    """The same for all checkpoints of one training."""
    parent, name = os.path.split(numbered := whole(folder))
    name = re.sub(rf"(?<!\d){number}(?!\d)", "*", name)
    return stable(os.path.join(parent, name)) + folder[len(numbered) :]


_observers = cache(Observer)


def observer(framework: str) -> Observer | None:
    """None where Trainer, Lightning or `keep` records the checkpoints."""
    job = attempt(FEATURE, current_context)
    foreign = StepReporter.holder is not None and StepReporter.holder.framework not in OBSERVED
    if job is None or job.depth or (framework != ENGINE and (job.trainings or foreign)):
        return None
    return _observers(job)


def tell(framework: str, method: Callable[..., Any], *arguments: Any) -> Any:
    found = observer(framework)
    return None if found is None else attempt(FEATURE, method, found, *arguments)


def uses_dcp() -> bool:
    """Megatron and verl use it for a part of their checkpoints, which are known by their layout."""
    loaded = sys.modules.keys()
    return "torch.distributed.checkpoint" in loaded and loaded.isdisjoint(("megatron", "verl"))


def nested() -> bool:
    return threading.get_ident() in calling or capturing()


@contextlib.contextmanager
def outermost(phase: Phase) -> Iterator[None]:
    training = StepReporter.holder
    enter = training.enter if training and training.framework in OBSERVED else bool
    calling.add(threading.get_ident())
    attempt(FEATURE, enter, phase)
    try:
        yield
    finally:
        calling.discard(threading.get_ident())
    attempt(FEATURE, enter, Phase.UNKNOWN)


def save(call: Call | None, run: Callable[[], Any], done: Callable[[Any], bool] | None = None) -> Any:
    """`call` None: it writes nothing that could be recorded. `done` judges the result of `run`."""
    with saving(), outermost(Phase.SAVE):
        key = None
        if call is not None and observer(call.framework):
            watch.run(watch.saving)
            key = tell(call.framework, Observer.begin, call)
        result = run()
        if call is None:
            tell(DCP, Observer.saved_otherwise)
        if call is not None and key:
            tell(call.framework, Observer.end, key, done and partial(done, result))
    return result
