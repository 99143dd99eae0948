"""Progress, saving on request and resuming for the Trainer of transformers and its subclasses.

The hook listens beside the callbacks instead of being one, so the program sees and saves nothing of it.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

from ciuic_hook.adapters.common.identity import of_trainer
from ciuic_hook.adapters.common.trackers import continue_trainer
from ciuic_hook.adapters.hugging_face.loads import SHARD_LOADS, Loads
from ciuic_hook.adapters.hugging_face.saves import FEATURE as _SAVES
from ciuic_hook.adapters.hugging_face.saves import Saves
from ciuic_hook.adapters.hugging_face.skips import Skips
from ciuic_hook.adapters.hugging_face.snapshots import METHOD, TrainerStepHook, left_to_do
from ciuic_hook.adapters.hugging_face.state import TrainerStateAdapter
from ciuic_hook.resume import output_dir_check
from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import STEPS
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.resume.run_context import RunContext, current_context, in_framework
from ciuic_hook.resume.selection import choose
from ciuic_hook.runtime import saving
from ciuic_hook.runtime.batches import FEATURE as _BATCHES
from ciuic_hook.runtime.numerics import Ending, watch
from ciuic_hook.runtime.patching import wrap, wrap_all
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.runtime.workers import Workers
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.progress import Phase, TrainerEvents, default_store
from ciuic_hook.shared.saves.interrupted import INTERRUPTED
from ciuic_hook.shared.saves.ledger import Kind

_ARGUMENT = "resume_from_checkpoint"
_FEATURE = "Trainer progress"
_RESUMING = "resuming Trainer"
_calls: dict[int, TrainerSession] = {}  # by the id of the trainer


@functools.cache
def instrument(module: Any) -> None:
    base = module.Trainer

    def construct(original: Callable[..., None], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        attempt(_RESUMING, _wrap_train, type(trainer), base)
        original(trainer, *args, **kwargs)

    wrap_all(module, {"Trainer.__init__": construct, "CallbackHandler.call_event": _call_event})
    for name in vars(module).keys() & SHARD_LOADS:
        wrap(module, name, functools.partial(_load_shards, name))
    _wrap_train(base, base)


def _load_shards(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    for call in _calls.values():
        attempt(_CHECKING, call.checker.before_load)
        if name in call.loads.shards and call.loads.path in (it for it in args if isinstance(it, str)):
            return call.loads.shards[name](call.loads.path)
    return original(*args, **kwargs)


def _wrap_train(subclass: type[Any], base: type) -> None:
    """A subclass may use the argument before it calls `super().train`, or never call that."""
    for owner in subclass.__mro__:
        train = vars(owner).get("train")
        unwrapped = inspect.isfunction(train) and not hasattr(train, "ciuic_resumes")
        if unwrapped and _ARGUMENT in inspect.signature(train).parameters:  # type: ignore[arg-type]
            wrap(owner, "train", functools.partial(_train, owner is base))
            vars(owner)["train"].ciuic_resumes = True


def _train(innermost: bool, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        bound = inspect.signature(original).bind(trainer, *args, **kwargs)
    except TypeError:  # the function says so itself
        bound = None
    if bound is None:
        return original(trainer, *args, **kwargs)
    with contextlib.ExitStack() as scope:
        call = _call_for(trainer, bound, scope) if bound.arguments.get("trial") is None else None
        if call is not None:
            call.entered = innermost
            if call.replaces:
                bound.arguments[_ARGUMENT] = call.checkpoint
        if innermost and (listener := attempt(_FEATURE, lambda: _Listener.open(trainer.callback_handler))):
            scope.callback(attempt, "closing a training", listener.close)
            attempt(saving.FEATURE, listener.listen_for_save, trainer)
        output = original(*bound.args, **bound.kwargs)
        return (call and innermost and attempt(_RESUMING, call.returned, output)) or output


def _call_for(
    trainer: Any, bound: inspect.BoundArguments, scope: contextlib.ExitStack
) -> TrainerSession | None:
    """The training that an outer `train` has begun, or a new one that lasts as long as `scope`."""
    call: TrainerSession | None = _calls.get(id(trainer))
    job = attempt("resuming", current_context)
    if job is None or (call is not None and not call.entered):
        return call
    begun: TrainerSession | None = attempt(
        _RESUMING, TrainerSession, job, trainer, bound.arguments.get(_ARGUMENT)
    )
    if begun is None:
        attempt("checking the resume", job.stop_if_saved, "trainer")
    else:
        scope.enter_context(begun.running())
    return begun


def _call_event(original: Callable[..., Any], handler: Any, /, *given: Any, **kwargs: Any) -> Any:
    if len(given) != 4:
        return original(handler, *given, **kwargs)
    event, args, state, _ = given
    listener = _Listener.active
    if listener is None and event == "on_train_begin":  # a subclass with a loop of its own
        listener = attempt(_FEATURE, _Listener.open, handler)
    listener = listener if listener and listener.handler is handler else None
    if listener is not None:
        attempt(_FEATURE, listener.before, event, state, kwargs.get("logs"))
    calls = [call for call in _calls.values() if call.owns(handler)]
    for call in calls:
        attempt(_SAVES, call.saves.before_event, event)
        attempt(_RESUMING, call.before_event, event, state, given[3])
    control = original(handler, *given, **kwargs)
    for call in calls:
        attempt(_SAVES, call.saves.after_event, event)
        attempt(_RESUMING, call.after_event, event, state, control)
    if listener is not None:
        listener.after(event, args, state, control)
    for call in calls if event in {"on_train_begin", "on_epoch_begin"} else ():
        call.repeat_pending(listener)
    for call in calls:  # Trainer makes its iterator after this event, and before the next
        Workers.expected = call.workers if event == "on_epoch_begin" else None
    return control


class _Listener:
    """Follows the events of one training."""

    active: _Listener | None = None

    def __init__(self, progress: StepReporter, handler: Any) -> None:
        self.progress, self.handler = progress, handler
        self._request: saving.SaveRequest | None = None
        self._trainer: Any = None
        self._events, self._ending = TrainerEvents(progress), Ending()
        self._control: Any = None
        self._epoch_began = -1  # at this step, unless the training was to stop already

    @classmethod
    def open(cls, handler: Any) -> _Listener | None:
        if (progress := StepReporter.open("transformers")) is None:
            return None
        cls.active = cls(progress, handler)
        return cls.active

    def listen_for_save(self, trainer: Any) -> None:
        self._trainer = trainer
        watch.paused = lambda: trainer.hp_search_backend is not None
        if any(type(item).__module__ == "ciuic_progress" for item in self.handler.callbacks):
            return  # `Progress` saves, or was told not to
        if trainer.hp_search_backend is not None:
            note("no checkpoint on pause or before the time limit during a hyperparameter search")
        elif trainer.args.world_size > 1 and default_store() is None:
            note("no checkpoint on pause or before the time limit: the ranks have no torch process group")
        else:
            self._request = saving.SaveRequest.listen(self.progress.rank)

    @property
    def leaving(self) -> bool:
        return bool(self._events.leaving)

    def before(self, event: str, state: Any, logs: Any) -> None:
        if event == "on_train_begin":
            self.progress.begin(state.global_step, max(0, int(state.max_steps)))
        elif event == "on_train_end":
            # Trainer also ends, and sets the same flag, when an epoch has no data.
            asked = self._control.should_training_stop and state.global_step != self._epoch_began
            finished = asked or state.global_step >= state.max_steps
            self.progress.rank.update(finished=finished, left=not finished)
            watch.run(watch.finish)
        self._events.before(event, state, logs, lambda: bool(watch.run(watch.had_bad_loss)))

    def after(self, event: str, args: Any, state: Any, control: Any) -> None:
        self._control = control
        if event == "on_epoch_begin":
            self._epoch_began = -1 if control.should_training_stop else state.global_step
        if event == "on_step_end" and self._ending.due(state.global_step, args.world_size):
            attempt(_FEATURE, _end_training, args, control)
        if self._request and event == "on_step_end":
            due = functools.partial(self._request.due, ends_epoch=bool(state.epoch and not state.epoch % 1))
            attempt(saving.FEATURE, self._events.save_if_due, args, state, control, due)
        elif self._request and event == "on_save" and self._events.leaving:
            self._request.leave(self._trainer.accelerator.wait_for_everyone)
        attempt(_FEATURE, self._events.after, event, control)
        if event == "on_train_end":
            attempt("closing a training", self.close)

    def close(self) -> None:
        if _Listener.active is self:
            _Listener.active = None
            self.progress.close()
            if self._request is not None:
                self._request.close()


def _end_training(args: Any, control: Any) -> None:
    """With what follows a last step: the program may read the newest evaluation, or load the newest checkpoint."""
    control.should_training_stop = True
    control.should_log |= args.logging_strategy == "steps"
    control.should_evaluate |= (getattr(args, "eval_strategy", None) or args.evaluation_strategy) == "steps"
    control.should_save |= args.save_strategy == "steps"


class TrainerSession:
    """Resumes and saves one training, from the outermost `train` on. `running` undoes its patches on exit."""

    def __init__(self, job: RunContext, trainer: Any, argument: object) -> None:
        args = trainer.args
        self._job, self._trainer = job, trainer
        self._folder = os.path.abspath(args.output_dir)
        output_dir_check.restore(self._folder)
        self._patched: dict[str, object] = {}
        self._obstacle = _obstacle(trainer)
        ranks = job.next_ranks(*_place(trainer))
        start = job.entry(
            Kind.STARTED,
            framework="trainer",
            folder=self._folder,
            signature=_signature(trainer),
            reason=self._obstacle,
        )
        requested = functools.partial(_requested, argument, self._folder)
        self._decision = decision = choose(
            job, ranks, start, requested, lambda: of_trainer(trainer, self._folder)
        )
        self.entered = False  # the call has reached Trainer's own `train`
        self._program = TrainerStateAdapter(trainer, decision.own_save, ranks.rank)
        self._training = training = ResumeCoordinator(job, ranks, decision, self._program)
        self._snapshots, self.checker, self.workers = (
            training.snapshots,
            training.checker,
            self._program.workers,
        )
        self._began = False
        self._resumed_at, self._skips = -1, True  # the step, if any are left to do
        self._boundaries = TrainerStepHook(trainer, self._program, self._snapshots, ranks.size)
        self._pending: dict[str, Any] = {}
        self._own = training.source is not None and job.settings.automatic
        source = training.source if self._own else training.snapshot
        self.checkpoint = source.path if source else decision.start.path or None
        self.saves = Saves(
            trainer,
            training.saves,
            self._program,
            size=ranks.size,
            usable=not self._obstacle,
            automatic=job.settings.automatic,
        )
        self.loads = Loads(trainer, training, self._program, str(self.checkpoint), self._patch)
        self._unchecked = False  # until the epoch's callbacks have run again
        self._result: dict[str, Any] = {}
        self._started_over = False
        self.replaces = self._own or (bool(argument) and job.at != (1, 1))
        if self._own and getattr(args, "resume_only_model", False):  # ms-swift's; meant for the named one
            args.resume_only_model = False
        self._batches = training.follow_batches(
            lambda: trainer.callback_handler.train_dataloader,
            lambda: trainer.state.global_step,
            args.gradient_accumulation_steps,
        )
        self._skipping = Skips(trainer, self._batches)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        trainer, outer = self._trainer, _calls.get(id(self._trainer))
        _calls[id(trainer)] = self
        save = getattr(trainer, "_save_checkpoint", None)
        if outer is None and save is not None:
            self._patch("_save_checkpoint", _saving(trainer, save))
        between = getattr(trainer, METHOD, None)
        if outer is None and between is not None:
            self._patch(METHOD, functools.partial(self._between_steps, between))
        if self._own:
            attempt(_RESUMING, self.loads.prepare)
        attempt(_CHECKING, self._prepare_check)
        if self._own and trainer.args.auto_find_batch_size:
            self._patch("_inner_training_loop", self._retrying(trainer._inner_training_loop))  # noqa: SLF001
        if self._own and self._decision.result:
            self._patch("log", functools.partial(self._log_result, trainer.log))
        try:
            with in_framework(self._job), _own_globals() if self._own else contextlib.nullcontext():
                yield
            attempt(_SAVES, self.saves.complete)
            attempt(_RESUMING, self._finished)
        except SystemExit:  # a callback may end the program once it has a checkpoint
            attempt(_SAVES, self.saves.complete)
            attempt(_CHECKING, self.checker.exited)
            raise
        finally:
            self._batches.close()
            attempt("skipping a step", self._skipping.end_step)
            if self._snapshots is not None:
                attempt("closing snapshots", self._snapshots.close)
            for name, before in self._patched.items():
                vars(trainer).pop(name, None)
                vars(trainer).update({} if before is None else {name: before})
            if outer is None:
                del _calls[id(trainer)]
            else:
                _calls[id(trainer)] = outer

    def _prepare_check(self) -> None:
        self._observe("_load_optimizer_and_scheduler", before=lambda *_: self.checker.before_load())
        prefetch, handler = self._program.prefetch, self._trainer.callback_handler
        self._observe("get_batch_samples", lambda *_: prefetch.begin(handler.train_dataloader), self._fetched)
        self._observe("_load_rng_state", after=lambda *_: self._program.generators_loaded())
        self._observe("training_step", self._before_step, self.checker.note_loss)
        if self._batches.skips:  # outermost, so that a skipped step is not compared with its first pass
            skip = functools.partial(self._skipping.training_step, self._trainer.training_step)
            self._patch("training_step", skip)

    def _observe(self, name: str, before: Any = None, after: Any = None) -> None:
        """They get the number of the step, and the method's arguments or its result."""
        trainer, original = self._trainer, getattr(self._trainer, name, None)
        if original is None:
            return
        own = vars(trainer).get(name)  # else the class's, which the program may replace later

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if before is not None:
                attempt(STEPS, before, trainer.state.global_step + 1, args)
            result = (own or functools.partial(getattr(type(trainer), name), trainer))(*args, **kwargs)
            if after is not None:
                attempt(STEPS, after, trainer.state.global_step + 1, result)
            return result

        self._patch(name, wrapper)

    def _fetched(self, step: int, result: Any) -> None:
        self._program.prefetch.end()
        if batches := result[0]:
            self.checker.note_batch(step, batches[:1])
        attempt(_BATCHES, self._batches.fetched, len(batches))

    def _before_step(self, step: int, arguments: tuple[Any, ...]) -> None:
        self.checker.note_batch(step, arguments[1:2])  # before 4.46, there is no `get_batch_samples`
        attempt(_BATCHES, self._batches.use, arguments[1:2])

    def _finished(self) -> None:
        self.checker.forget_steps()
        if (step := self._trainer.state.global_step) != self._resumed_at:
            self._training.saves.finished(step, self._result)

    def owns(self, handler: Any) -> bool:
        return handler is self._trainer.callback_handler

    def _retrying(self, loop: Callable[..., Any]) -> Callable[..., Any]:
        """With a smaller batch size, Trainer goes back to the checkpoint that the program gave it, not to ours."""

        @functools.wraps(loop)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if self._began and (self._started_over or self._trainer.state.global_step > self._resumed_at):
                self._started_over, self._resumed_at = True, -1
                kwargs[_ARGUMENT] = self._decision.start.path or None
            return loop(*args, **kwargs)

        return wrapper

    def _repeats_result(self) -> bool:
        """Trainer would report the mean loss of the repeated steps alone, or 0."""
        return self._own and self._trainer.state.global_step == self._decision.start.step

    def _log_result(self, original: Callable[..., Any], /, logs: Any, *args: Any, **kwargs: Any) -> Any:
        if "train_runtime" in logs and self._repeats_result():
            logs.update(self._decision.result)
        return original(logs, *args, **kwargs)

    def returned(self, output: Any) -> Any:
        """What `train` returns."""
        if not hasattr(output, "training_loss"):
            return output
        if self._repeats_result() and "train_loss" in (result := self._decision.result):
            output = output._replace(training_loss=result["train_loss"], metrics={**output.metrics, **result})
        self._result = {name: item for name, item in output.metrics.items() if isinstance(item, (int, float))}
        return output

    def epoch_ends(self, state: Any, control: Any) -> None:
        """Trainer 4 skips a batch for each that it has trained on, and stops if it had repeated a shorter stream."""
        if self._skips and state.global_step == self._resumed_at and control.should_training_stop:
            note("no data is left after the batches that were trained on; the data starts again")
            control.should_training_stop = False
        self._skips = False

    def _between_steps(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        listener = _Listener.active
        return self._boundaries.around(original, bool(listener and listener.leaving), args, kwargs)

    def repeat_pending(self, listener: _Listener | None) -> None:
        """Once the resume is checked: the evaluation, the save or the end of an epoch that was yet to follow."""
        if self._unchecked or not self._pending:
            return
        pending, self._pending, self._skips = self._pending, {}, False
        if listener is not None and (flags := pending.get("flags")):
            listener.progress.enter(Phase.EVALUATE if flags["should_evaluate"] else Phase.SAVE)
        self._boundaries.repeat(pending, str(self.checkpoint), self._patch)
        self._skips = True
        if self._trainer.control.should_training_stop:
            self._end_without_step(self._trainer.control)

    def _end_without_step(self, control: Any) -> None:
        """Trainer would do one more."""
        control.should_training_stop, self._resumed_at = True, -1
        self._patch("get_batch_samples", lambda *_args, **_kwargs: ([], None))

    def _patch(self, name: str, method: object) -> None:
        """On the instance, so that it surrounds a subclass's method too."""
        self._patched.setdefault(name, vars(self._trainer).get(name))
        vars(self._trainer)[name] = method

    def before_event(self, event: str, state: Any, control: Any) -> None:
        if event == "on_train_begin":
            self.loaded()
        elif event in {"on_step_begin", "on_train_end"}:  # a loop of the program's may have no epochs
            self.check()
        elif event == "on_epoch_end":
            self.epoch_ends(state, control)
            self._program.epoch_ends()
        elif event == "on_step_end":
            self._skipping.end_step()

    def after_event(self, event: str, state: Any, control: Any) -> None:
        if event == "on_train_begin":
            self.began(state, control)
        elif event == "on_epoch_begin":
            self.check(repeated=True)

    def loaded(self) -> None:
        attempt(
            "restoring Trainer's weights",
            self._program.begin,
            None if self._started_over else self.checkpoint,
        )
        if self._started_over:
            attempt(_CHECKING, self.checker.loaded)
            return
        step = self._trainer.state.global_step
        if self._own:
            attempt("continuing the schedule", self.loads.loaded, step)
        self._training.loaded(step)

    def began(self, state: Any, control: Any) -> None:
        step, last = state.global_step, self._decision.start.step
        self._boundaries.start = step if self.entered else None
        if self._started_over:
            attempt(_CHECKING, self.checker.begin, step)
            return
        self._began = self._unchecked = True
        if self.checker.private:
            attempt(_CHECKING, self._program.restore, self.checker.private)
            interrupted = (save := self._decision.own_save) is not None and INTERRUPTED in save.source
            if self._trainer.args.world_size == 1 and self.checker.private.get("random"):
                interrupted = False  # the record follows the callbacks, so only their report was lost
            self._pending = left_to_do(self.checker.private, interrupted=interrupted)
        if self._own and last is None and step > state.max_steps:
            self._training.refuse("shortened")
        attempt("log resume", continue_trainer, self._trainer, self._job.starts[-1].training, self._pending)
        stopped_early = last is not None and step >= last
        if self._own and (step >= state.max_steps or stopped_early):
            self._end_without_step(control)
        elif self._own:
            self._resumed_at = step
        attempt(_CHECKING, self.checker.begin, step)
        if not (self.checker.saved and (state.epoch or 0) % 1):
            self.check()

    def check(self, *, repeated: bool = False) -> None:
        """`repeated`: Trainer has announced an epoch that had begun before the save."""
        if self._unchecked:
            self._unchecked = False
            if repeated:
                attempt(_CHECKING, self.checker.restore)
            self._training.began(step := self._trainer.state.global_step)
            self.loads.checked(step)


def _saving(trainer: Any, save: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(save)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        call, listener = _calls[id(trainer)], _Listener.active
        if listener is not None:  # `save_strategy="best"` decides only after the evaluation
            attempt(_FEATURE, listener.progress.enter, Phase.SAVE)
        attempt("preparing Trainer's saves", call.saves.before_save, bool(listener and listener.leaving))
        result = save(*args, **kwargs)
        attempt(_SAVES, call.saves.after_save)
        return result

    return wrapper


def _place(trainer: Any) -> tuple[int, int]:
    """Rank and world size. DeepSpeed joins the launcher's ranks even where Accelerate sees a single process."""
    if trainer.args.world_size == 1 and getattr(trainer, "is_deepspeed_enabled", False):
        return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    return trainer.args.process_index, trainer.args.world_size


def _obstacle(trainer: Any) -> str:
    """With an old torch, Trainer refuses to load its optimizer and schedule."""
    try:
        vars(sys.modules["transformers.trainer"]).get("check_torch_load_is_safe", bool)()
    except ValueError:
        config = getattr(getattr(trainer.args, "hf_deepspeed_config", None), "config", {})
        if "scheduler" not in config and not getattr(
            trainer.args, "save_only_model", False
        ):  # else it loads neither
            return "old_torch"
    return ""


@contextlib.contextmanager
def _own_globals() -> Iterator[None]:
    """Before 4.47, transformers cannot read the NumPy arrays in its own `rng_state.pth` with torch 2.6 or later."""
    serialization, numpy = sys.modules["torch"].serialization, sys.modules["numpy"]
    if hasattr(sys.modules["transformers.trainer"], "safe_globals") or not hasattr(
        serialization, "safe_globals"
    ):
        yield
        return
    array = numpy.zeros(1, "uint32")
    with serialization.safe_globals([array.__reduce__()[0], numpy.ndarray, numpy.dtype, type(array.dtype)]):
        yield


def _signature(trainer: Any) -> str:
    """What tells a script's trainings apart, besides their folders."""
    names = ("max_steps", "num_train_epochs", "learning_rate", "per_device_train_batch_size", "seed")
    settings = [getattr(trainer.args, name, None) for name in names]
    with contextlib.suppress(Exception):  # it may have no length
        settings.append(len(trainer.train_dataset))
    classes = [type(trainer).__name__, type(trainer.model).__name__]
    return json.dumps([os.path.basename(sys.argv[0]), *classes, *settings], default=str)


def _requested(argument: object, folder: str) -> str | None:
    if argument is True:
        found = sys.modules["transformers.trainer_utils"].get_last_checkpoint(folder)
        return str(found or os.path.join(folder, "checkpoint"))
    return str(argument) if argument else None
