"""Progress, saving on request and resuming for Lightning, under both of its package names.

The hook listens beside the callbacks instead of being one, so the program sees and saves nothing of it.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import math
import os
import sys
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from ciuic_hook import saving
from ciuic_hook._runtime.numerics import watch
from ciuic_hook.adapters._state.lightning import PREFIX, LightningProgram, add_supplement, checkpoint_path
from ciuic_hook.adapters._state.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.log import attempt
from ciuic_hook.patching import _wrap_all
from ciuic_hook.resume._snapshots import FEATURE as _SNAPSHOTS
from ciuic_hook.resume._snapshots import Snapshots
from ciuic_hook.resume._training import Training as Resumable
from ciuic_hook.resume.entries import Kind
from ciuic_hook.resume.job import Job, _in_framework, current_job
from ciuic_hook.resume.protection import detach
from ciuic_hook.training import Training
from ciuic_progress import Phase

_FEATURE = "Lightning progress"
_RESUMING = "resuming Lightning"
_TEMPORARY = (".lr_find", ".scale_batch_size")  # the Tuner's snapshots
_SAVES = "recording Lightning's saves"
_EACH_STEP = {"on_train_batch_start", "on_train_batch_end"}
_RARE = {"on_train_epoch_start", "on_train_epoch_end", "on_validation_end", "on_train_end", "on_fit_end"}
_trainings: dict[int, Resumable] = {}  # by the id of the trainer
_weights: dict[int, TrainedWeights] = {}
# The phase while the callbacks of an event run, and afterwards. They may evaluate or upload where it is unknown.
_PHASES = {
    "on_train_epoch_start": (Phase.UNKNOWN, Phase.DATA),
    "on_train_batch_start": (None, Phase.FORWARD),
    "on_before_backward": (None, Phase.BACKWARD),
    "on_before_optimizer_step": (None, Phase.OPTIMIZER),
    "on_train_batch_end": (Phase.UNKNOWN, Phase.DATA),
    "on_validation_start": (Phase.EVALUATE, None),
    "on_validation_batch_end": (Phase.EVALUATE, None),
    "on_validation_end": (Phase.UNKNOWN, None),
    "on_train_epoch_end": (Phase.UNKNOWN, None),
    "on_train_end": (Phase.EXIT, None),
}


class _Listener:
    """Follows the events of one call of `fit`."""

    active: _Listener | None = None

    def __init__(self, progress: Training, trainer: Any) -> None:
        self.progress, self.trainer, self.step = progress, trainer, 0
        self.request: saving.SaveRequest | None = None
        self.leaving = False

    @classmethod
    def open(cls, trainer: Any) -> _Listener | None:
        if (progress := Training.open("lightning")) is None:
            return None
        listener = cls.active = cls(progress, trainer)
        watch.paused = lambda: any(type(item).__name__ == "_LRCallback" for item in trainer.callbacks)
        # Before Lightning looks: it sets its handler, which requeues the Slurm job, only if there is none.
        listener.request = attempt(saving.FEATURE, saving.SaveRequest.listen, progress.rank)
        return listener

    def before(self, event: str, arguments: tuple[Any, ...]) -> None:
        trainer = self.trainer
        if event == "on_train_start":
            self.step = trainer.global_step
            self.progress.begin(self.step, _total(trainer))
            if self.request is not None:
                self.request.delay_sigterm_again()
        elif event == "on_train_batch_end":
            output = arguments[0]
            # Lightning has divided an automatically optimized loss by the number of accumulated batches.
            factor = trainer.accumulate_grad_batches if trainer.lightning_module.automatic_optimization else 1
            self.progress.report_tensor(output.get("loss") if isinstance(output, Mapping) else output, factor)
            self.progress.mark(trainer.global_step, Phase.UNKNOWN)
        elif event in _PHASES and (phase := _PHASES[event][0]) is not None:
            if phase is Phase.EXIT:
                self.progress.rank.update(finished=True)
                watch.run(watch.finish)
            self.progress.enter(phase)

    def after(self, event: str) -> None:
        if event in _PHASES and (phase := _PHASES[event][1]) is not None:
            self.progress.enter(phase)

    def checkpoint_due(self) -> str:
        """Where to save now; empty if not. Never in the middle of accumulated batches, or after the last step."""
        trainer = self.trainer
        previous, self.step = self.step, trainer.global_step
        if self.request is None or self.step == previous or 0 <= trainer.max_steps <= self.step:
            return ""
        return checkpoint_path(trainer, self.step) if self.request.due(self.step) else ""

    def save_and_leave(self, path: str) -> None:
        assert self.request is not None
        strategy = self.trainer.strategy
        self.leaving = True
        self.trainer.save_checkpoint(strategy.broadcast(path))
        strategy.checkpoint_io.teardown()  # waits for an asynchronous plugin
        self.request.leave(strategy.barrier)

    def close(self) -> None:
        _Listener.active = None
        self.progress.close()
        if self.request is not None:
            self.request.close()
        # Lightning's teardown resets every signal, including that for stack dumps.
        attempt("stack dumps", self.progress.rank.offer_stacks)


def _total(trainer: Any) -> int:
    """Unlike `estimated_stepping_batches`, this never sets up the data."""
    epochs = trainer.max_epochs if (trainer.max_epochs or -1) > 0 else math.inf
    batches = trainer.num_training_batches / trainer.accumulate_grad_batches
    steps = epochs * math.ceil(batches) if 0 < batches < math.inf else math.inf
    total = min(steps, trainer.max_steps if trainer.max_steps > 0 else math.inf)
    return int(total) if total < math.inf else 0


class _Memory:
    """The snapshots of one call of `fit`."""

    def __init__(self, trainer: Any, program: LightningProgram, snapshots: Snapshots) -> None:
        self.program, self.snapshots = program, snapshots
        self.validated = False  # after the current batch
        self._trainer, self._step = trainer, snapshots.step
        program.restore(snapshots.private)

    @classmethod
    def open(cls, trainer: Any, training: Resumable) -> _Memory | None:
        program = LightningProgram(trainer, _weights[id(trainer)])
        if (snapshots := training.open_snapshots(program)) is None:
            program.position.close()
            return None
        memory = _memories[id(trainer)] = cls(trainer, program, snapshots)
        return memory

    def can_resume_here(self, loop: Any) -> bool:
        """Not between accumulated batches, and not where a resume would repeat or skip a validation or an epoch's end."""
        trainer = self._trainer
        previous, self._step = self._step, trainer.global_step
        validated, self.validated = self.validated, False
        ends = trainer.should_stop or loop.done or trainer.is_last_batch
        return self._step > max(0, previous) and not (validated or ends)

    def close(self) -> None:
        self.program.position.close()
        self.snapshots.close()


_memories: dict[int, _Memory] = {}  # by the id of the trainer
_resumed: set[int] = set()  # trainers that we have given a checkpoint
_unannounced: set[int] = set()  # trainers that resume from a save of ours


def _begin_epoch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Lightning does not announce an epoch that it resumes. A program that never saves within one may rely on that call."""
    trainer = loop.trainer
    if id(trainer) in _unannounced and getattr(trainer.fit_loop, "restarted_mid_epoch", False):
        calls = sys.modules[type(loop).__module__].call
        calls._call_callback_hooks(trainer, "on_train_epoch_start")  # noqa: SLF001
        calls._call_lightning_module_hook(trainer, "on_train_epoch_start")  # noqa: SLF001
    _unannounced.discard(id(trainer))
    if (memory := _memories.get(id(trainer))) is not None:
        attempt("restoring the data position", memory.program.before_epoch)
    return original(loop, *args, **kwargs)


def _end_batch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = original(loop, *args, **kwargs)
    memory = _memories.get(id(loop.trainer))
    if memory is not None and attempt(_SNAPSHOTS, memory.can_resume_here, loop):
        memory.snapshots.between_steps(loop.trainer.global_step)
    return result


@cache
def instrument(module: Any) -> None:
    """`module` defines the Trainer. Unlike `fit`, `_run` runs in the ranks that a strategy spawns."""
    _wrap_all(module.Trainer, {"_run": _run, "save_checkpoint": _save_checkpoint})
    calls = sys.modules.get(f"{module.__package__}.call")
    caller = calls if hasattr(calls, "_call_callback_hooks") else module.Trainer
    _wrap_all(caller, {"_call_callback_hooks": _call_hooks})
    connectors = vars(sys.modules[f"{module.__package__}.connectors.checkpoint_connector"])
    connector = connectors.get("_CheckpointConnector") or connectors["CheckpointConnector"]
    _wrap_all(
        connector,
        {
            "_restore_modules_and_callbacks": _restore,
            "restore_callbacks": _restore_callbacks,
            "restore_training_state": _restore_state,
            "dump_checkpoint": _dump,
        },
    )
    loops = sys.modules.get(module.__package__.replace(".trainer", ".loops.training_epoch_loop"))
    if loops is not None:
        _wrap_all(loops._TrainingEpochLoop, {"on_run_start": _begin_epoch, "on_advance_end": _end_batch})  # noqa: SLF001


def _run(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if trainer.state.fn != "fit":
        return original(trainer, *args, **kwargs)
    listener, job = attempt(_FEATURE, _Listener.open, trainer), attempt("resuming", current_job)
    try:
        with _in_framework(job) if job else contextlib.nullcontext():
            result = original(trainer, *args, **kwargs)
    finally:
        training = _trainings.pop(id(trainer), None)
        _weights.pop(id(trainer), None)
        _resumed.discard(id(trainer))
        if (memory := _memories.pop(id(trainer), None)) is not None:
            attempt("closing snapshots", memory.close)
        if listener is not None:
            attempt("closing a training", listener.close)
    if training is not None:
        attempt(_RESUMING, _finished, training, trainer)
    return result


def _finished(training: Resumable, trainer: Any) -> None:
    """A finished training logs nothing when it is repeated, and the program may read its metrics."""
    torch, result = sys.modules["torch"], {}
    for kind in ("callback_metrics", "logged_metrics"):
        metrics = getattr(trainer, kind)
        if trainer.global_step == training.last_step:
            for name, value in training.result.get(kind, {}).items():
                metrics.setdefault(name, torch.tensor(value))
        result[kind] = {
            name: item.item() for name, item in metrics.items() if torch.is_tensor(item) and item.numel() == 1
        }
    training.finished(trainer.global_step, result)


def _call_hooks(original: Callable[..., Any], trainer: Any, event: str, /, *args: Any, **kwargs: Any) -> Any:
    listener = _Listener.active
    if event == "on_validation_end" and id(trainer) in _memories:
        _memories[id(trainer)].validated = True
    if listener is None or listener.trainer is not trainer:
        return original(trainer, event, *args, **kwargs)
    attempt(_FEATURE, listener.before, event, args)
    training = _trainings.get(id(trainer)) if event in _EACH_STEP or event in _RARE else None
    step = trainer.global_step if event in _EACH_STEP else None
    if training is not None:
        attempt(_SAVES, training.before_callbacks, step)
    result = original(trainer, event, *args, **kwargs)
    if training is not None:
        attempt(_SAVES, training.after_callbacks, step)
    if event == "on_train_batch_end" and (path := attempt(saving.FEATURE, listener.checkpoint_due)):
        listener.save_and_leave(path)
    attempt(_FEATURE, listener.after, event)
    return result


def _restore(original: Callable[..., None], connector: Any, /, *args: Any, **kwargs: Any) -> None:
    """Unlike `fit`, this runs when the ranks are connected and the checkpoint folder is known."""
    bound, training = inspect.signature(original).bind(connector, *args, **kwargs), None
    if connector.trainer.state.fn == "fit" and (job := attempt("resuming", current_job)) is not None:
        training = attempt(_RESUMING, _choose, job, connector.trainer, bound)
        if training is None:
            attempt("checking the resume", job.stop_if_saved, "lightning")
    original(*bound.args, **bound.kwargs)
    if training is not None:
        attempt(_RESUMING, _began, training, connector)


def _restore_callbacks(original: Callable[..., None], connector: Any, /) -> None:
    if id(connector.trainer) in _resumed:
        attempt("keeping the best checkpoint", _keep_ranking, connector)
    original(connector)


def _keep_ranking(connector: Any) -> None:
    """`ModelCheckpoint` forgets its best models if its folder has changed, as a versioned one does at each start."""
    states = connector._loaded_checkpoint.get("callbacks", {})  # noqa: SLF001
    for callback in connector.trainer.checkpoint_callbacks:
        if "dirpath" in (state := states.get(callback.state_key, {})):
            state["dirpath"] = callback.dirpath


def _restore_state(original: Callable[..., None], connector: Any, /) -> None:
    """The optimizers exist by now."""
    original(connector)
    weights, loaded = _weights.get(id(connector.trainer)), connector._loaded_checkpoint  # noqa: SLF001
    if weights and loaded and SUPPLEMENT in loaded:
        attempt("restoring Lightning's weights", weights.restore, loaded[SUPPLEMENT])


def _dump(original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
    """A save on request holds all that a snapshot does."""
    checkpoint, listener, trainer = original(connector, *args, **kwargs), _Listener.active, connector.trainer
    if listener and listener.leaving and id(trainer) in _weights and not _key(trainer, ""):
        attempt("completing a save on request", add_supplement, checkpoint, _weights[id(trainer)])
    return checkpoint


def _choose(job: Job, trainer: Any, bound: inspect.BoundArguments) -> Resumable:
    callbacks, named = trainer.checkpoint_callbacks, bound.arguments.get("checkpoint_path")
    folder = next((item.dirpath for item in callbacks if getattr(item, "dirpath", None)), None)
    weights_only = callbacks and all(getattr(item, "save_weights_only", False) for item in callbacks)
    model = type(trainer.lightning_module).__name__
    start = job.entry(
        Kind.STARTED,
        framework="lightning",
        folder=_absolute(folder or trainer.default_root_dir),
        signature=json.dumps([os.path.basename(sys.argv[0]), model, trainer.max_steps, trainer.max_epochs]),
        reason="save_weights_only" if weights_only else "",
    )
    training = Resumable(job, trainer.global_rank, trainer.world_size)
    training.choose(start, lambda: str(named) if named else None)
    _weights[id(trainer)] = TrainedWeights(trainer.lightning_module, lambda: trainer.optimizers)
    memory = attempt(_SNAPSHOTS, _Memory.open, trainer, training)
    own = (memory and memory.snapshots.path) or (training.save and training.save.path)
    if own and job.settings.automatic:
        bound.arguments["checkpoint_path"] = own
        _resumed.add(id(trainer))
        if os.path.basename(own).startswith(PREFIX):
            _unannounced.add(id(trainer))
        # The run's own file may hold any hyperparameters. A program that asks for safe loading keeps it.
        if "weights_only" in bound.signature.parameters and bound.arguments.get("weights_only") is None:
            bound.arguments["weights_only"] = False
    elif named and training.requested != str(named):
        bound.arguments["checkpoint_path"] = training.requested
    _trainings[id(trainer)] = training
    return training


def _began(training: Resumable, connector: Any) -> None:
    loaded = connector._loaded_checkpoint or {}  # noqa: SLF001 - the loops are restored later
    training.began(int(loaded.get("global_step", connector.trainer.global_step)))


def _save_checkpoint(
    original: Callable[..., Any], trainer: Any, /, filepath: Any, *args: Any, **kwargs: Any
) -> Any:
    listener, training, path = _Listener.active, _trainings.get(id(trainer)), _absolute(filepath)
    if (args[0] if args else kwargs.get("weights_only")) or os.path.basename(path).startswith(_TEMPORARY):
        training = None
    if listener is not None:
        attempt(_FEATURE, listener.progress.enter, Phase.SAVE)
    if training is not None:
        attempt("preparing Lightning's saves", training.before_save, path, _key(trainer, path))
    elif trainer.is_global_zero and os.path.isfile(path):
        attempt("preparing Lightning's saves", detach, path)
    result = original(trainer, filepath, *args, **kwargs)  # ends with a barrier
    if training is not None and trainer.is_global_zero:
        attempt(_SAVES, _saved, training, trainer, path)
    if listener is not None:
        attempt(_FEATURE, listener.progress.enter, Phase.UNKNOWN)
    return result


def _key(trainer: Any, path: str) -> str:
    """Only sharded strategies write from several ranks."""
    sharded = any(word in type(trainer.strategy).__name__ for word in ("DeepSpeed", "FSDP", "ModelParallel"))
    return f"{trainer.global_step}/{os.path.basename(path)}" if sharded else ""


def _saved(training: Resumable, trainer: Any, path: str) -> None:
    step = trainer.global_step
    writer = getattr(trainer.strategy.checkpoint_io, "_executor", None)
    if writer is not None:  # AsyncCheckpointIO: its single thread takes tasks in order
        writer.submit(attempt, _SAVES, training.saved, path, step)
    elif "://" in path or os.path.exists(path):
        training.saved(path, step)


def _absolute(path: object) -> str:
    return str(path) if "://" in str(path) else os.path.abspath(str(path))
