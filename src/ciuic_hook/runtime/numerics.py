"""Watches loss, gradient norm and weights, and holds a rank whose weights are not finite before it saves them.

Only the weights decide, and a program gets a few steps to repair them. They are checked before every save, around an update with a non-finite loss or norm, and
otherwise as often as `_SHARE` of the time allows. Results from a GPU arrive later; only a save waits for them.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from ciuic_hook import this_process
from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt, exit_with_note, guarded, note, outlives_run
from ciuic_hook.shared.measuring.readback import Readback, capturing, scalar
from ciuic_hook.shared.process_role import origin
from ciuic_hook.shared.progress import StopVote, default_store, step_on
from ciuic_hook.shared.record import Source
from ciuic_hook.shared.training.trials import Trials, no_restart_path
from ciuic_hook.shared.training.weights import Weights, is_sharded, step_counter
from ciuic_progress import ExitCode

if TYPE_CHECKING:
    from typing import Unpack

    from ciuic_hook.shared.log import Arguments

LOSS, NORM, WEIGHTS = "loss", "norm", "weights"
_FEATURE = "watching for NaN"
_SHARE = 0.001
_GPU_BYTES_PER_S = 5e11  # the host cannot measure its kernels without waiting
_AUXILIARY = 0.1  # a later optimizer with less than this share of the weights fits a probe or the like
_SKIPPED_S = 5.0  # a program may skip the update that would end a step
_GRACE_STEPS, _GRACE_S = 3, 60.0  # for a program that notices NaN itself, and reloads or gives up a trial
_FILES = 16
_PUBLISH_S = 1.0
_SAVE_WAIT_S, _EXIT_WAIT_S, _RESTART_WAIT_S = 600.0, 10.0, 60.0


class NanMonitor:
    """Detects non-finite losses, norms and weights in this process. Call it through `run`: one call at a time.

    `stops`: non-finite weights end the process; with `trials_may_diverge`, only if the agent restarts it.
    `resumed`: the program may have loaded a checkpoint. `training` names the current one, if the hook resumes it.
    `paused`: true while the program lets a training diverge on purpose.
    """

    def __init__(self) -> None:
        self.stops = self.trials_may_diverge = self.resumed = False
        self.training: Callable[[], str] = str
        self.paused: Callable[[], bool] = bool
        self.broken = False
        self._lock = threading.Lock()
        self._owners: WeakKeyDictionary[Any, Weights] = WeakKeyDictionary()
        self._trials = Trials()
        self._reads = Readback()
        self._thread = 0  # the one that trains
        self._updates = 0
        self._earlier: int | None = None  # updates before this process began; None if unknown
        self._changed = False  # since the last check for a save
        self._in_step = False  # a backward pass has run since the last update
        self._checks_wanted = 0
        self._check_at = self._publish_at = 0.0
        self._bad: tuple[str, int, float] | None = None  # of the current step: what, step, when
        self._bad_since: int | None = None  # the first such step since the weights were last finite
        self._bad_loss = self._bad_weights = False
        self._spoiled: Weights | None = None  # those that were last found not finite
        self._moved_on = False  # others have been updated since
        self._goes_on = False  # no restart follows for them
        self._exiting = False
        self._grace = (0, 0.0)  # the step and the time at which it ends
        self._report: dict[str, Any] = {}

    def run(self, method: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]) -> Any:
        """An error turns the monitor off, and the agent then goes by the program's output."""
        return None if outlives_run() else self.run_in_hook(method, *arguments)

    def run_in_hook(self, method: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]) -> Any:
        """For a caller that has just asked `outlives_run`."""
        return guarded(_FEATURE, self._run, method, arguments)

    def _run(self, method: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        if self.paused() or capturing() or not self._lock.acquire(blocking=False):
            return None
        try:
            self._reads.poll()
            return method(*arguments)
        except Exception:
            self._report = {}
            self._publish(now=True)
            raise
        finally:
            self._lock.release()

    # -- what the adapters report

    def add(self, owner: Any) -> Weights:
        """An optimizer or a DeepSpeed engine."""
        weights = self._owners.get(owner)
        if weights is None:
            weights = self._owners[owner] = Weights(self._trials.current)
            self._checks_wanted = max(1, self._checks_wanted)
        return weights

    def ignore(self, optimizer: Any) -> None:
        self.add(optimizer).ignored = True

    def begin_training(self) -> None:
        """Optimizers that have trained before are no measure for those that follow."""
        for owner in [owner for owner, weights in self._owners.items() if weights.updates]:
            del self._owners[owner]

    def end_training(self) -> None:
        """A finished training that a restart repeats without a step counts as a trial too."""
        watched = self._watched()
        if watched and not any(weights.updates for _, weights in watched):
            self._follow_trial(*watched[-1])

    def backward(self, loss: Any) -> None:
        if (tensor := scalar(loss)) is not None:
            self._thread, self._changed, self._in_step = threading.get_ident(), True, True
            step = self._completed()
            self._reads.add(tensor, partial(self._take_value, LOSS, step + 1))
            self._check_if_due(step)
            if self._bad is not None and time.monotonic() - self._bad[2] > _SKIPPED_S:
                self._reads.add(None, self._end_step)

    def norm(self, value: Any) -> None:
        take = partial(self._take_value, NORM, self._completed() + 1)
        if isinstance(value, float):
            self._reads.add(None, lambda _: take(value))
        elif (tensor := scalar(value)) is not None:
            self._reads.add(tensor, take)

    def updated(self, owner: Any) -> None:
        weights, step = self.add(owner), self._completed() + 1
        if not weights.updates and not any(
            item.updates and not item.ignored for item in self._owners.values()
        ):
            weights.after = self._updates  # it takes over from an optimizer that is gone
        weights.updates += 1
        if not weights.ignored:
            self._follow_trial(owner, weights)
            self._thread, self._changed = threading.get_ident(), True
            self._moved_on |= weights is not self._spoiled
            self._updates = max(self._updates, weights.after + weights.updates)
            step = step if self._counts_steps() else self._updates
            self._check_if_due(step)
            self._in_step |= self._bad is not None
            self.step_over()

    def step_over(self) -> None:
        """One step may have several optimizers, and a loss scaler that skips them."""
        if self._in_step:
            self._in_step = False
            self._reads.add(None, self._end_step)

    def saving(self) -> None:
        """A thread that saves in the background has a copy of earlier weights."""
        if threading.get_ident() == self._thread:
            self._settle(_SAVE_WAIT_S)

    def is_broken(self) -> bool:
        """For a snapshot: checks the weights now, and leaves a program its chance to repair them."""
        self._check(self._completed())
        self._reads.wait(_SAVE_WAIT_S)
        return self.broken

    def are_finite(self) -> bool:
        """For another thread, while no optimizer steps. It changes nothing; if it is false, `is_broken` decides."""
        with contextlib.suppress(Exception):
            return all(
                weights.size is not None and weights.finite(keys, extremes.tolist())
                for owner, weights in list(self._owners.items())
                if not (weights.ignored or weights.abandoned)
                for keys, extremes, _ in weights.extremes(owner)
            )
        return False

    def saved(self, path: str, by_all: bool) -> None:
        """Report the file as finite if the check before it covered all that it can hold.

        `by_all`: every rank takes part in the save. Size and modification time identify it after a rename too.
        """
        whole = by_all or not self._report.get("sharded")
        if threading.get_ident() != self._thread or not whole:
            self._checks_wanted = max(1, self._checks_wanted)
        elif self._report and not self.broken and os.path.isfile(path):
            status = os.stat(path)
            earlier = self._report.get("files", [])[1 - _FILES :]
            self._report["files"] = [*earlier, [status.st_size, status.st_mtime_ns]]
            self._publish(now=True)

    def finish(self, exiting: bool = False) -> None:
        self._exiting = exiting
        if self._thread:
            self._settle(_EXIT_WAIT_S)
            if self._bad is not None:
                self._end_step()

    def had_bad_loss(self) -> bool:
        """Whether a loss was not finite since the last call."""
        found, self._bad_loss = self._bad_loss, False
        return found

    def updates_and_rate(self) -> tuple[list[int], float]:
        """The updates of each optimizer, and the first one's learning rate unless that is a tensor."""
        watched = self._watched()
        groups = getattr(watched[0][0], "param_groups", None) if watched else None
        rate = groups[0].get("lr") if groups else None
        return [weights.updates for _, weights in watched], rate if isinstance(rate, float) else 0.0

    # -- trials

    def _follow_trial(self, owner: Any, weights: Weights) -> None:
        trials, trial = self._trials, weights.trial
        if trial is None:
            trial = trials.assign(owner, weights, list(self._owners.values()))
            if trial > (trials.current or 0):
                weights.after = self._updates
        spoiled = self._spoiled.trial if self.broken and self._spoiled else None
        if spoiled not in (None, trial):
            for item in list(self._owners.values()):
                item.abandoned |= item.trial == spoiled
            self._checks_wanted = max(1, self._checks_wanted)
        weights.abandoned = False
        if trial != trials.current:
            trials.enter(trial, list(self._owners.values()))

    def _in_later_trial(self) -> bool:
        """Whether the weights that were last found not finite belong to one."""
        trial = self._spoiled.trial if self._spoiled else None
        return bool(self._trials.current if trial is None else trial)

    def may_diverge(self) -> bool:
        """A restart would repeat the trials before a later one."""
        return self.trials_may_diverge and (self._goes_on or self._exiting or self._in_later_trial())

    def has_diverged(self) -> bool:
        """Whether the current training's weights are lost for good."""
        current = self._goes_on and any(item is self._spoiled for _, item in self._watched())
        return current and self.is_broken()

    def _is_fatal(self) -> bool:
        return self.broken and self.stops and not self.may_diverge()

    # -- checks

    def _watched(self) -> list[tuple[Any, Weights]]:
        return [item for item in list(self._owners.items()) if not (item[1].ignored or item[1].abandoned)]

    def _counts_steps(self) -> bool:
        rank = this_process.current()
        return rank is not None and rank.record.source in (Source.FRAMEWORK, Source.PROGRAM)

    def _completed(self) -> int:
        rank = self._counts_steps() and this_process.current()
        return step_on(rank.page) if rank else self._updates

    def _settle(self, seconds: float) -> None:
        if self._changed or self.broken or time.monotonic() >= self._check_at:
            self._changed = False
            self._check(self._completed())
        self._reads.wait(seconds)
        if self.broken:
            self._stop()

    def _check_if_due(self, step: int) -> None:
        undecided = self.broken and self.stops and not self._goes_on
        if self._checks_wanted or undecided or time.monotonic() >= self._check_at:
            self._checks_wanted = max(0, self._checks_wanted - 1)
            self._check(step)

    def _check(self, step: int) -> None:
        """`step`: the last one whose update the weights hold."""
        began, on_gpu, found = time.monotonic(), 0, False
        for owner, weights in list(self._owners.items()):
            first = weights.size is None
            if first:
                self._first_check(owner, weights)
            for keys, extremes, size in (
                () if weights.ignored or weights.abandoned else weights.extremes(owner)
            ):
                untrained = not weights.updates if first else None
                self._reads.add(extremes, partial(self._take_extremes, weights, keys, untrained))
                on_gpu, found = on_gpu + size, True
        self._check_at = began + (time.monotonic() - began + on_gpu / _GPU_BYTES_PER_S) / _SHARE
        if found:
            self._reads.add(None, lambda _: self._end_check(step, began))

    def _first_check(self, owner: Any, weights: Weights) -> None:
        weights.size = sum(tensor.numel() for _, tensor in weights.tensors(owner))
        weights.sharded = is_sharded(owner)
        trained = [item.size or 0 for _, item in self._watched() if item.updates]
        if not (self.broken and self._in_later_trial()):  # the next trial may have a much smaller model
            weights.ignored |= weights.size < _AUXILIARY * max(trained, default=0) and self._updates > 1
        if self._earlier is None and not any(trained):
            counter, done = step_counter(owner), weights.updates
            if hasattr(counter, "tolist"):
                self._reads.add(counter.reshape(()), lambda count: self._take_counter(count - done))
            else:
                self._take_counter(counter - done if isinstance(counter, int) else 0)

    # -- results, in the order in which they were asked for

    def _take_counter(self, earlier: float) -> None:
        if earlier > 0 or not self.resumed:
            self._earlier = max(0, int(earlier))

    def _take_value(self, what: str, step: int, value: float) -> None:
        if math.isfinite(value) and (what == LOSS or value >= 0):  # DeepSpeed turns such a norm into -1
            return
        if self._bad is None or what != self._bad[0] == NORM:
            self._bad = (what, step, time.monotonic())
        self._bad_loss |= what == LOSS
        self._bad_since = step if self._bad_since is None else self._bad_since
        self._checks_wanted = 2  # before and after the update

    def _take_extremes(self, weights: Weights, keys: list[int], untrained: bool | None, found: Any) -> None:
        """`untrained` is None after the first check."""
        if untrained is not None:
            weights.tolerate(keys, found, nan=untrained and self._bad is None)
        if not weights.finite(keys, found):
            self._bad_weights, self._spoiled, self._moved_on = True, weights, False

    def _end_check(self, step: int, began: float) -> None:
        bad, self._bad_weights = self._bad_weights, False
        abandoned = self.broken and all(item is not self._spoiled for _, item in self._watched())
        if abandoned and not self._moved_on:
            return  # the training has ended in NaN
        if not bad or not (self.broken or self._confirm()):
            urgent = self.broken or not self._report
            self._report["finite_at"], self._bad_since = began, None
            self._report["sharded"] = any(item.sharded for item in self._owners.values())
            if self.broken:  # the program has repaired them, or trains another model
                self._report.update(abandoned=abandoned, replaced_at=began)
                self.broken = self._goes_on = self._report["ongoing"] = self._report["fatal"] = False
                self._bad = None
            self._publish(now=urgent)
            return
        if not self.broken:
            self.broken, since = True, step if self._bad_since is None else min(step, self._bad_since)
            self._report.update(
                what=WEIGHTS,
                step=self._numbered(since),
                count=1,
                ongoing=True,
                training=self.training(),
                later_trial=self._in_later_trial(),
                abandoned=False,
                found_at=began,
            )
            self._grace = (step + _GRACE_STEPS, began + _GRACE_S)
        self._report["fatal"] = self._is_fatal()
        self._publish(now=True)
        if step >= self._grace[0] or began >= self._grace[1]:
            self._stop()

    def _stop(self) -> None:
        rank = this_process.current()
        if self.stops and self.trials_may_diverge:
            if rank is not None and self._is_fatal():
                self._await_restart()
            self._goes_on, self._report["fatal"], self._report["waits"] = True, False, False
            self._publish(now=True)
        elif self.stops and (rank is not None or not origin.pid):  # never a rank's helper
            step = self._report["step"]
            text = "the weights are not finite" + (f" since step {step}" if step else "")
            if rank is not None:
                rank.page.exception("NumericsError", text)
            exit_with_note(ExitCode.NUMERICS, f"stopping before the next save: {text}")

    def _await_restart(self) -> None:
        """The agent ends the whole program. If this process exited, its parent could take that for a result."""
        self._report["waits"] = True
        self._publish(now=True)
        refusal = no_restart_path(process_role.directory(), process_role.node())
        deadline = time.monotonic() + _RESTART_WAIT_S
        while not os.path.exists(refusal) and time.monotonic() < deadline:
            time.sleep(0.01)

    def _confirm(self) -> bool:
        """Waits for the device. The earlier check may have read memory that another stream was reusing."""
        return not all(
            weights.finite(keys, extremes.tolist())
            for owner, weights in self._watched()
            if weights.size
            for keys, extremes, _ in weights.extremes(owner)
        )

    def _end_step(self, _: object = None) -> None:
        bad, self._bad, report = self._bad, None, self._report
        if self.broken or (bad is None and not report.get("ongoing")):
            return
        lasts = bad is not None and report.get("ongoing") and bad[0] in (report["what"], NORM)
        if lasts:
            report["count"] += 1
        elif bad is None:
            report["ongoing"] = False
        else:
            report.update(what=bad[0], step=self._numbered(bad[1]), count=1, ongoing=True, abandoned=False)
        self._publish(now=not lasts)

    def _numbered(self, step: int) -> int:
        """The step as the program counts it; 0 if that is unknown."""
        earlier = 0 if self._counts_steps() else self._earlier
        return 0 if earlier is None else max(1, earlier + step)

    def _publish(self, *, now: bool) -> None:
        rank = this_process.current()
        if rank is not None and (now or time.monotonic() >= self._publish_at):
            self._publish_at = time.monotonic() + _PUBLISH_S
            rank.update(numerics=dict(self._report))


watch = NanMonitor()


class Ending:
    """Decides when a framework ends a training that has diverged. All ranks create one for each training."""

    _trainings = 0

    def __init__(self) -> None:
        Ending._trainings += 1
        start = (os.environ.get(name) for name in ("CIUIC_GENERATION", "TORCHELASTIC_RESTART_COUNT"))
        self._vote = StopVote("ciuic/diverged/{}/{}/{}".format(*start, Ending._trainings))
        self._joined = self.agreed = False

    def due(self, step: int, size: int) -> bool:
        """Call it after every step. True on all `size` ranks at one step, once all have diverged."""
        self._joined = self._joined or bool(watch.run(watch.has_diverged))
        if self.agreed or not self._joined or (size > 1 and default_store() is None):
            return False
        self.agreed = bool(attempt("ending a diverged training", self._vote.reached, step))
        if self.agreed:
            note(f"ending this training at step {step}: its weights are not finite")
        return self.agreed
