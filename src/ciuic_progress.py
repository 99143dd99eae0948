"""Progress reports from a training script to ciuic's node agent. Standard library only, Python 3.9 or later.

The agent makes this module importable, so the script's environment does not need ciuic. Without an agent the
reports are discarded.

    from ciuic_progress import ExitCode, Phase, StopFlag, page_from_environment

    page, stop = page_from_environment(), StopFlag.listen()
    for step in range(first, last):
        page.mark(step=step, phase=Phase.FORWARD)
        ...
        if stop.requested:  # a pause or the time limit; several ranks must first agree on the step
            save(step)
            raise SystemExit(ExitCode.SAVED)

With Hugging Face transformers, `Trainer(..., callbacks=[ciuic_progress.Progress()])` does all of this.
A hand-written torch loop also gets snapshots and resumes by itself with `keep`.

The progress record is 4 KiB of shared memory. A report is a few 8-byte stores and no system call. The counter is
stored last, so a reader that sees a new counter also sees the values that belong to it.
"""

from __future__ import annotations

import _thread
import contextlib
import json
import math
import mmap
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from functools import partialmethod
from importlib import import_module
from pathlib import Path
from time import monotonic_ns, sleep
from types import FrameType
from typing import Any


class Phase(IntEnum):
    """What a worker is doing. Written as a number into the worker page."""

    UNKNOWN = 0
    START = 1
    COMPILE = 2
    LOAD = 3
    DATA = 4
    FORWARD = 5
    BACKWARD = 6
    OPTIMIZER = 7
    EVALUATE = 8
    SAVE = 9
    EXIT = 10
    PROFILE = 11

    @classmethod
    def of(cls, number: int) -> Phase:
        """The phase with this number, UNKNOWN for one that we do not know."""
        try:
            return cls(number)
        except ValueError:
            return cls.UNKNOWN

    @property
    def word(self) -> str:
        """The word for people and JSON."""
        return self.name.lower()

    @property
    def in_step(self) -> bool:
        """Whether this is a part of a training step."""
        return Phase.DATA <= self <= Phase.OPTIMIZER


class ExitCode(IntEnum):
    """Exit codes of agent and trainer that carry a meaning; all others are failures."""

    FINISHED = 0
    FAILED = 1
    NUMERICS = 65
    SAVED = 75
    REFUSED = 77
    CONFIG = 78


class _Capability(IntFlag):
    """What a rank says that it can do. Policy goes by these, not by the kind of program."""

    FULL_PROGRESS = 2  # reports every phase of every step, in lockstep with the other ranks
    RESUME_RECORD = 4  # chooses its resume point by itself, and records it in the run directory
    SAVE_ON_REQUEST = 8
    SNAPSHOTS = 16
    LIVE_SETTINGS = 32
    PROFILES = 64


SIZE = 4096
MAGIC = 0x0001_4347_4150_4943  # "CIPAGC" and layout version 1
VARIABLE = "CIUIC_PAGE"
SIGTERM_DELAY_VARIABLE = "CIUIC_SIGTERM_DELAY_S"  # set in a job that Slurm may preempt with a grace time

# Indices of 8-byte slots.
_MAGIC, _PID, _RANK, _COUNTER, _STEP, _MICRO, _PHASE, _TOKENS, _LOSS, _MARKED, _WAITED = range(11)
_SPENT = 11  # one slot for each phase: nanoseconds spent in it so far
_FLAGS = 23  # _HAS_LOSS and the capabilities; the last slot before the regions
_LOSS_STEP = 63  # after _SAVING, where no release has written text
_HAS_LOSS = 1  # tells a loss that is NaN from none
# Regions of text, each: 8 bytes of sequence number, 8 bytes of length, then UTF-8 (JSON where it says so).
_SAVING = (192, 312)  # worker → agent: {"error":…}, what kept the newest save from being written
_EXCEPTION = (512, 1536)  # worker → agent: {"type":…, "text":…}, and "start" if the text has lost it
_ORDERS = (2048, 1024)  # agent → worker: {"hot":{…}, "orders":[…]}
_DEVICE = (3072, 1024)  # agent → worker: figures of the GPU
_REPORTED = (*((phase.word, _SPENT + phase) for phase in Phase if phase.in_step), ("wait", _WAITED))


@dataclass(frozen=True)
class PageReading:
    """One look at a page. `counter` moves with every mark; `loss` is NaN until one was reported (`has_loss`).

    `spent`: seconds of the worker's life so far, by the word of the phase, for the phases of a step; `wait` is the part
    that it stood in agreements waiting for other ranks, which the phases do not count. Only older copies report it.
    `save_error`: why the newest checkpoint could not be written, "" when it was, or none was due yet.
    `loss_step`: the step that `loss` belongs to; 0 if the program has not named it, -1 during a report.
    `marked_at`: the time of the last mark, on the worker's monotonic clock.
    """

    pid: int
    rank: int
    counter: int
    step: int
    micro_step: int
    phase: Phase
    tokens: int
    loss: float
    exception: dict[str, str] | None
    spent: Mapping[str, float] = field(default_factory=dict)
    save_error: str = ""
    has_loss: bool = False
    capabilities: int = 0
    loss_step: int = 0
    marked_at: float = field(default=0.0, compare=False)


class ProgressRecord:
    """A mapped page, for the worker that marks it and the agent that reads it.

    `listener` hears the word of each region of the step that begins.
    """

    listener: Callable[[str], object] | None

    def __init__(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            self._map = mmap.mmap(descriptor, SIZE)
        finally:
            os.close(descriptor)
        self._ints = memoryview(self._map).cast("q")
        self._floats = memoryview(self._map).cast("d")
        self.listener = None
        if self._ints[_MAGIC] != MAGIC:
            self.close()
            raise ValueError(f"{path}: not a worker page of this version")

    @classmethod
    def create(cls, path: Path, *, rank: int) -> ProgressRecord:
        """A fresh page for one rank (the agent does this before the worker starts)."""
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(SIZE))
        with path.open("r+b") as file:
            file.write(MAGIC.to_bytes(8, "little"))
        page = cls(path)
        page._ints[_RANK] = rank
        page._floats[_LOSS] = float("nan")
        return page

    def close(self) -> None:
        self._ints.release()
        self._floats.release()
        self._map.close()

    def mark(self, *, step: int, phase: Phase, micro_step: int = 0) -> None:
        """Say where we are; this is what counts as progress."""
        ints, now = self._ints, monotonic_ns()
        ints[_SPENT + ints[_PHASE]] += now - ints[_MARKED]
        ints[_MARKED] = now
        ints[_STEP] = step
        ints[_MICRO] = micro_step
        ints[_PHASE] = phase
        ints[_COUNTER] += 1
        if self.listener is not None:
            self.listener(phase.word)

    def enter(self, phase: Phase) -> None:
        """A new phase at the same step; progress too."""
        ints, now = self._ints, monotonic_ns()
        ints[_SPENT + ints[_PHASE]] += now - ints[_MARKED]
        ints[_MARKED] = now
        ints[_PHASE] = phase
        ints[_COUNTER] += 1
        if self.listener is not None:
            self.listener(phase.word)

    def region(self, name: str = "") -> None:
        """What follows is a part of its own within the phase; without a name, the phase itself goes on."""
        if self.listener is not None:
            self.listener(name or Phase.of(self._ints[_PHASE]).word)

    def started(self) -> None:
        """The worker's first word: its pid."""
        self._ints[_PID] = os.getpid()
        self._ints[_MARKED] = monotonic_ns()
        self._ints[_PHASE] = Phase.START
        self._ints[_COUNTER] += 1

    def report(self, *, loss: float, tokens: int, step: int = 0) -> None:
        """The newest loss and the tokens consumed so far. `step`: the one that the loss belongs to, counted from 1."""
        self._ints[_LOSS_STEP] = -1
        self._floats[_LOSS] = loss
        self._ints[_LOSS_STEP] = step
        self._ints[_TOKENS] = tokens
        self._ints[_FLAGS] |= _HAS_LOSS

    def exception(self, type_name: str, text: str) -> None:
        """Why the worker is about to end; read by the agent after the exit."""
        end = _last_bytes(text, 1100)
        start = {} if end == text else {"start": _first_bytes(text, 180)}
        self._write(_EXCEPTION, {"type": _last_bytes(type_name, 200), "text": end, **start})

    def report_save(self, error: str) -> None:
        """How the newest save ended: why it could not be written, or "". Training may go on all the same."""
        self._write(_SAVING, {"error": _first_bytes(error, 280)})

    def give_orders(self, orders: dict[str, Any]) -> None:
        """Agent side: hot changes and one-off orders for rank 0."""
        self._write(_ORDERS, orders)

    def orders(self) -> tuple[int, dict[str, Any]]:
        """Worker side: (sequence number, orders); the number moves when they change. Costs two loads if it did not."""
        return self._sequence(_ORDERS), self._read(_ORDERS) or {}

    def orders_sequence(self) -> int:
        """The sequence number alone, cheap enough for every step."""
        return self._sequence(_ORDERS)

    def give_device(self, figures: dict[str, Any]) -> None:
        """Agent side: NVML figures of the worker's GPU."""
        self._write(_DEVICE, figures)

    def device(self) -> dict[str, Any]:
        """Worker side: the newest figures of the GPU, empty when there are none."""
        return self._read(_DEVICE) or {}

    def read(self) -> PageReading:
        """One look, cheap enough to poll."""
        ints = self._ints
        counter, flags = ints[_COUNTER], ints[_FLAGS]
        loss_step, loss = ints[_LOSS_STEP], self._floats[_LOSS]
        found = self._read(_EXCEPTION)
        saving = self._read(_SAVING) or {}
        return PageReading(
            pid=ints[_PID],
            rank=ints[_RANK],
            counter=counter,
            step=ints[_STEP],
            micro_step=ints[_MICRO],
            phase=Phase.of(ints[_PHASE]),
            tokens=ints[_TOKENS],
            loss=loss,
            loss_step=loss_step if loss_step == ints[_LOSS_STEP] else -1,
            exception=None if found is None else {str(key): str(value) for key, value in found.items()},
            spent={word: ints[slot] / 1e9 for word, slot in _REPORTED},
            save_error=str(saving.get("error", "")),
            has_loss=bool(flags & _HAS_LOSS),
            capabilities=flags & ~_HAS_LOSS,
            marked_at=ints[_MARKED] / 1e9,
        )

    def _sequence(self, region: tuple[int, int]) -> int:
        return self._ints[region[0] // 8]

    def _write(self, region: tuple[int, int], value: dict[str, Any]) -> None:
        start, size = region
        data = json.dumps(value, ensure_ascii=False).encode(errors="replace")
        if len(data) > size - 16:
            raise ValueError(f"{len(data)} bytes do not fit the page's {size - 16}")
        sequence = self._ints[start // 8]
        self._ints[start // 8 + 1] = 0  # a reader between the two stores sees "nothing", never a mixture
        self._map[start + 16 : start + 16 + len(data)] = data
        self._ints[start // 8 + 1] = len(data)
        self._ints[start // 8] = sequence + 1

    def _read(self, region: tuple[int, int]) -> dict[str, Any] | None:
        start, size = region
        length = self._ints[start // 8 + 1]
        if not 0 < length <= size - 16:
            return None
        try:
            value = json.loads(self._map[start + 16 : start + 16 + length])
        except ValueError:
            return None
        return value if isinstance(value, dict) else None


def _step_on(page: ProgressRecord) -> int:
    """For the hook, which needs it in every backward pass and nothing else of `read`."""
    return int(page._ints[_STEP])  # noqa: SLF001


def _offer(page: ProgressRecord, capabilities: int, offered: bool = True) -> None:
    """Add these to what the rank can do, or withdraw them."""
    ints = page._ints  # noqa: SLF001
    ints[_FLAGS] = ints[_FLAGS] | int(capabilities) if offered else ints[_FLAGS] & ~int(capabilities)


_WORD = "".join(chr(code) for code in range(33, 127) if chr(code) not in "\"',")


def _last_bytes(text: str, limit: int) -> str:
    """The end of the text (where a quoted traceback says what happened) in so many bytes of JSON, borders respected."""
    kept = text[-limit:]
    while len(json.dumps(kept, ensure_ascii=False).encode(errors="replace")) - 2 > limit:
        kept = kept[max(1, len(kept) // 8) :]
    return kept if kept == text else _whole_words(kept, kept.lstrip(_WORD))


def _first_bytes(text: str, limit: int) -> str:
    """The beginning of the text (where the file system says what it refused) in so many bytes of JSON."""
    kept = text[:limit]
    while len(json.dumps(kept, ensure_ascii=False).encode(errors="replace")) - 2 > limit:
        kept = kept[: -max(1, len(kept) // 8)]
    return kept if kept == text else _whole_words(kept, kept.rstrip(_WORD))


def _whole_words(kept: str, trimmed: str) -> str:
    """Without the word at the cut, unless it is most of the text: part of a credential could not be masked."""
    return trimmed if 2 * len(trimmed) >= len(kept) else kept


class NullPage(ProgressRecord):
    """Stands in when no agent started us, so that callers need no branch."""

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, SIZE)
        self.listener = None
        self._ints = memoryview(self._map).cast("q")
        self._floats = memoryview(self._map).cast("d")


def page_from_environment() -> ProgressRecord:
    """This rank's page, from the agent (CIUIC_PAGE) or the start-up hook; otherwise one that nobody reads."""
    hook = sys.modules.get("ciuic_hook.startup")
    path = hook.page_for_program() if hook else None
    if path is None:
        path = os.environ.get(VARIABLE, "")
    if not os.access(path, os.F_OK):  # also in a process that has outlived its run
        return NullPage()
    page = ProgressRecord(Path(path))
    page.started()
    return page


class DelayedSigterm:
    """Lets SIGTERM take effect some seconds late, and not at all if a save is requested meanwhile.

    A preemption's grace time begins with SIGTERM to the job's processes; the request to save follows it.
    """

    def __init__(self, previous: Any, saving: Callable[[], bool], can_save: Callable[[], bool]) -> None:
        self._previous, self._saving, self._can_save = previous, saving, can_save
        self._waiting = self._due = False

    @classmethod
    def install(cls, saving: Callable[[], bool], can_save: Callable[[], bool] = lambda: True) -> None:
        """In front of the present handler; only in a job that has a grace time."""
        previous = signal.getsignal(signal.SIGTERM)
        wanted = os.environ.get(SIGTERM_DELAY_VARIABLE, "").isdecimal()
        if wanted and previous not in (None, signal.SIG_IGN) and not isinstance(previous, cls):
            handler = cls(previous, saving, can_save)
            signal.signal(signal.SIGTERM, handler)
            signal.siginterrupt(signal.SIGTERM, False)
            os.register_at_fork(after_in_child=handler._uninstall)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if not self._due and (self._waiting or self._can_save()):
            if not self._waiting:
                self._waiting = True
                # `threading` takes locks that the interrupted code may hold.
                (running := _thread.allocate_lock()).acquire()
                _thread.start_new_thread(self._expire, (running,))
                running.acquire(timeout=5)  # a thread that starts during the exit may crash (gh-108987)
        elif callable(self._previous):
            self._previous(number, frame)
        else:
            _set_sigterm(signal.SIG_DFL)
            os.kill(os.getpid(), number)

    def _expire(self, running: _thread.LockType) -> None:
        running.release()
        sleep(int(os.environ.get(SIGTERM_DELAY_VARIABLE, "0")))
        if not self._saving():
            self._due = True
            os.kill(os.getpid(), signal.SIGTERM)

    def _uninstall(self) -> None:
        current: object = signal.getsignal(signal.SIGTERM)
        if current is self:
            _set_sigterm(self._previous)


def _set_sigterm(handler: Any) -> None:
    """Without the start-up hook, which would delay it again."""
    getattr(signal.signal, "__wrapped__", signal.signal)(signal.SIGTERM, handler)


class StopFlag:
    """Whether this process was asked to save and leave. The handler only sets a flag."""

    def __init__(self) -> None:
        self.requested = False

    @classmethod
    def listen(cls) -> StopFlag:
        """Listen from now on, one that arrived while it was blocked included. Call it in the main thread."""
        flag = cls()
        signal.signal(signal.SIGUSR1, flag._set)
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            DelayedSigterm.install(lambda: flag.requested)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGUSR1})
        return flag

    def _set(self, _number: int, _frame: FrameType | None) -> None:
        self.requested = True


def _default_store() -> Any:
    """The key-value store of torch's default process group; None if this rank is alone."""
    dist = sys.modules.get("torch.distributed")
    several = dist and dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
    return dist.distributed_c10d._get_default_store() if dist and several else None  # noqa: SLF001


class _StopVote:
    """Agrees on the step at which all ranks stop. It uses the store, so it adds no connection and no collective."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._joined = self._heard = False
        self._relay: threading.Thread | None = None

    def heard(self, requested: bool) -> bool:
        """Whether any rank is known to have a request. Does not wait for the store."""
        self._heard |= requested
        if not (self._heard or (self._relay and self._relay.is_alive())) and (store := _default_store()):
            self._relay = threading.Thread(target=self._listen, args=(store,), name="ciuic", daemon=True)
            self._relay.start()
        return self._heard

    def _listen(self, store: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the store's host has exited
            self._heard = store.add(f"{self._prefix}/count", 0) > 0 or self._heard

    def reached(self, step: int) -> bool:
        """Call it after every step from a request on. True on all ranks at one step, once all have called it.

        The first rank to arrive at a step fixes the answer, so that it holds however far the ranks are apart.
        """
        if (store := _default_store()) is None:
            return True
        count, latest = f"{self._prefix}/count", f"{self._prefix}/latest"
        if not self._joined:
            self._joined, seen = True, "0"
            store.compare_set(latest, "", seen)
            while int(seen) < step:  # an atomic maximum
                seen = store.compare_set(latest, seen, str(step)).decode()
            store.add(count, 1)
        size = sys.modules["torch.distributed"].get_world_size()
        ready = store.add(count, 0) == size and int(store.get(latest)) <= step
        answer: bytes = store.compare_set(f"{self._prefix}/{step}", "", "yes" if ready else "no")
        return answer == b"yes"


_TRAINER_PHASES = {
    "on_train_begin": Phase.DATA,
    "on_epoch_begin": Phase.DATA,
    "on_step_begin": Phase.FORWARD,
    "on_substep_end": Phase.FORWARD,
    "on_pre_optimizer_step": Phase.OPTIMIZER,
    "on_prediction_step": Phase.EVALUATE,
    "on_train_end": Phase.EXIT,
}
# The program's callbacks may evaluate or upload in these, and the Trainer may go on to evaluate or save.
_BETWEEN_STEPS = frozenset({"on_step_end", "on_epoch_end", "on_log", "on_evaluate", "on_save"})


class _TrainerEvents:
    """Turns the events of transformers' Trainer into reports and a last save, for `Progress` and the start-up hook."""

    def __init__(self, page: Any) -> None:
        self._page = page
        self.leaving = False  # the next save is the last

    def before(self, event: str, state: Any, logs: Any, had_bad_loss: Callable[[], bool] = bool) -> None:
        if event in _BETWEEN_STEPS or event in {"on_train_begin", "on_train_end"}:
            self._page.mark(step=state.global_step, phase=Phase.UNKNOWN)
        if logs and hasattr(logs.get("loss"), "__float__"):
            loss = float(logs["loss"])
            # Trainer's filter replaces NaN by the mean of the steps before, or by 0.
            if had_bad_loss() or (loss == 0 and not math.isfinite(float(logs.get("grad_norm") or 0))):
                loss = math.nan
            tokens = int(getattr(state, "num_input_tokens_seen", 0) or 0)
            self._page.report(loss=loss, tokens=tokens, step=state.global_step)

    def after(self, event: str, control: Any) -> None:
        if event in _TRAINER_PHASES:
            self._page.enter(_TRAINER_PHASES[event])
        elif event in _BETWEEN_STEPS:
            rest = Phase.UNKNOWN if control.should_training_stop else Phase.DATA  # it may load the best model
            saves = Phase.SAVE if control.should_save else rest
            self._page.enter(Phase.EVALUATE if control.should_evaluate else saves)

    def save_if_due(self, args: Any, state: Any, control: Any, stop_due: Callable[[int], bool]) -> None:
        """At the end of a step."""
        if control.should_training_stop:
            return
        if self.leaving:  # save_strategy="best" has overruled the last request after an evaluation
            control.should_evaluate = False
        elif not stop_due(state.global_step):
            return
        self.leaving = control.should_save = True
        if getattr(args, "save_only_model", False):
            args.save_only_model = False  # training is to continue from this checkpoint


class _Callback:
    """Reports steps, phases, loss and tokens. On a stop request all ranks save at the same step and exit with 75."""

    _trainings = 0

    def __init__(self, *, save_on_order: bool = True) -> None:
        self._page = page_from_environment()
        self._events = _TrainerEvents(self._page)
        self._stop = StopFlag.listen() if save_on_order else None
        self._vote = _StopVote("ciuic/callback/0")

    def _handle(self, event: str, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if self._stop is not None and event in {"on_train_begin", "on_train_end"}:
            _Callback._trainings += 1
            self._vote = _StopVote(f"ciuic/callback/{_Callback._trainings}")
            _offer(self._page, _Capability.SAVE_ON_REQUEST, event == "on_train_begin")
        self._events.before(event, state, logs)
        if event == "on_step_end":
            self._events.save_if_due(args, state, control, self._stop_due)
        elif event == "on_save" and self._events.leaving:
            if _default_store() is not None:
                sys.modules["torch.distributed"].barrier()  # the checkpoint is whole once every rank is here
            raise SystemExit(ExitCode.SAVED)
        self._events.after(event, control)

    def _stop_due(self, step: int) -> bool:
        try:
            return (
                self._stop is not None and self._vote.heard(self._stop.requested) and self._vote.reached(step)
            )
        except Exception as error:  # training goes on
            sys.stderr.write(f"ciuic: saving on request is off: {type(error).__name__}: {error}\n")
            self._stop = None
            _offer(self._page, _Capability.SAVE_ON_REQUEST, offered=False)
            return False


class KeptState:
    """What `keep` returns. `step`: the number of steps that are complete."""

    def __init__(self, loop: Any, loader: Any) -> None:
        self.step: int = loop.step if loop else 0
        self._loop, self._loader = loop, loader
        self._page = NullPage() if loop else page_from_environment()
        self._batches: Iterator[Any] | None = None

    def steps(self, total: int) -> Iterator[int]:
        """The remaining steps of `range(total)`. Between two of them the state is saved, if that is due."""
        for step in self._loop.steps(total) if self._loop else range(self.step, total):
            self.step = step  # the hook may have skipped one
            self._page.mark(step=step, phase=Phase.UNKNOWN)
            yield step
            self.step = step + 1
        self.step = self._loop.step if self._loop else max(self.step, total)
        self._page.mark(step=self.step, phase=Phase.EXIT)

    def batch(self) -> Any:
        """The next batch of the object that was kept as `loader`, epoch after epoch."""
        if self._loader is None:
            raise ValueError("batch() needs keep(loader=...)")
        self._batches = self._batches or self._epochs()
        return next(self._batches)

    def report(self, loss: Any) -> None:
        """Show this step's loss. Under the hook, a tensor on a GPU is read without waiting for it."""
        if self._loop:
            self._loop.report(loss)
        else:
            value = float(loss.detach() if hasattr(loss, "detach") else loss)
            self._page.report(loss=value, tokens=0, step=self.step + 1)

    def _epochs(self) -> Iterator[Any]:
        epoch = empty = 0
        while empty < 2:  # a restored epoch may have no batch left
            if hasattr(getattr(self._loader, "sampler", None), "set_epoch"):
                self._loader.sampler.set_epoch(epoch)
            epoch, empty = epoch + 1, empty + 1
            for batch in self._loader:
                empty = 0
                yield batch
        raise ValueError("the loader has no batches")


def keep(*, folder: str | os.PathLike[str] = "", save_steps: int = 500, **objects: Any) -> KeptState:
    """Restore these objects after a restart, and keep their state from now on. Every rank calls it.

    Each is a DataLoader, a DeepSpeed engine, a dict, a `torch.Generator`, or has `state_dict` and `load_state_dict`.
    Checkpoints go to `folder`, by default `ciuic-checkpoints/RUN`: every `save_steps` steps (0: never), at the end
    and on request. Without the start-up hook nothing is saved or restored.
    """
    for name, item in objects.items():
        kinds = {kind.__name__ for kind in type(item).__mro__}
        if kinds.isdisjoint({"dict", "DataLoader"}) and not (
            hasattr(item, "load_state_dict") or hasattr(item, "set_state")
        ):
            raise TypeError(
                f"keep() cannot restore {name} ({type(item).__name__}); put plain values into a dict"
            )
    loop = None
    outlives_run = getattr(sys.modules.get("ciuic_hook.shared.log"), "outlives_run", bool)
    if "ciuic_hook.startup" in sys.modules and not outlives_run():
        loop = import_module("ciuic_hook.adapters._loop").open_loop(objects, os.fspath(folder), save_steps)
    if loop is None and "CIUIC_RUN_DIR" in os.environ:
        sys.stderr.write(
            "ciuic: keep() saves and restores nothing here, because the start-up hook is not active\n"
        )
    return KeptState(loop, objects.get("loader"))


def __getattr__(name: str) -> type:
    """Define `Progress` on first use, because its base class comes from transformers."""
    if name != "Progress":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from transformers import TrainerCallback

    handle = _Callback._handle  # noqa: SLF001
    methods = {event: partialmethod(handle, event) for event in (*_TRAINER_PHASES, *_BETWEEN_STEPS)}
    callback = type(name, (_Callback, TrainerCallback), {"__doc__": _Callback.__doc__, **methods})
    globals()[name] = callback
    return callback
