"""Loads what Trainer's own resume cannot: snapshots, renamed experts, and `save_only_model` with DeepSpeed or FSDP."""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from ciuic_hook.adapters.hugging_face.state import TrainerStateAdapter
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.shared.log import note
from ciuic_hook.shared.snapshots.capture import nothing, replaced

SHARD_LOADS = ("deepspeed_load_checkpoint", "load_fsdp_model", "load_fsdp_optimizer")
_MODEL, _OPTIMIZER = "_load_from_checkpoint", "_load_optimizer_and_scheduler"
_PLACE = "_init_training_state"


def has_optimizer(checkpoint: str) -> bool:
    return _has_any(checkpoint, "optimizer", "global_step")


def _has_any(checkpoint: str, *prefixes: str) -> bool:
    return any(name.startswith(prefixes) for name in os.listdir(checkpoint))


class Loads:
    """Adapts Trainer's load to ciuic's checkpoint. `shards` replace those of SHARD_LOADS that get its `path`."""

    def __init__(
        self,
        trainer: Any,
        training: ResumeCoordinator,
        program: TrainerStateAdapter,
        path: str,
        patch: Callable[..., None],
    ) -> None:
        self._trainer, self._training, self._program, self._patch = trainer, training, program, patch
        self.path = path
        self.shards: dict[str, Callable[[str], Any]] = {}
        self._done = self._before_sharding = self._skips_schedule = False

    def prepare(self) -> None:
        trainer, checker, fsdp = self._trainer, self._training.checker, self._program.fsdp
        if (warn := getattr(trainer, "_issue_warnings_after_load", None)) is not None:
            self._patch("_issue_warnings_after_load", functools.partial(self._load_renamed, warn))
        if self._program.repeats_stream and not trainer.args.ignore_data_skip:
            self._patch(_PLACE, functools.partial(self._place_in_stream, getattr(trainer, _PLACE)))
        if self._training.from_snapshot and checker.has_record:
            for name, method in self._program.snapshot_loads(self.path).items():
                self._patch(name, method)
        elif checker.has_weights:
            self._patch(_MODEL, functools.partial(self._try_load, getattr(trainer, _MODEL)))
        if self._training.from_snapshot:
            self.shards = dict(zip(SHARD_LOADS[1:], (fsdp.load_model, fsdp.load_optimizer))) if fsdp else {}
            return
        deepspeed = getattr(trainer, "is_deepspeed_enabled", False)
        sharded = deepspeed or getattr(trainer, "is_fsdp_enabled", False)
        if sharded and not _has_any(self.path, "global_step", "pytorch_model_fsdp"):
            loop = trainer._inner_training_loop  # noqa: SLF001
            self._patch("_inner_training_loop", self._loading_first(loop, getattr(trainer, _MODEL)))
        if deepspeed and not _has_any(self.path, "scheduler"):
            self._patch(_OPTIMIZER, functools.partial(self._load_schedule, getattr(trainer, _OPTIMIZER)))

    def _place_in_stream(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The pass, and the batches done in it. Trainer takes the whole training for one pass, but counts them."""
        place, state = original(*args, **kwargs), self._trainer.state
        if place[0] or not state.global_step or (state.epoch or 0) <= 1:
            return place
        with open(os.path.join(self.path, "trainer_state.json"), "rb") as file:
            batches = json.load(file)["max_steps"] * self._trainer.args.gradient_accumulation_steps
        return int(state.epoch), round(state.epoch % 1 * batches)

    def _try_load(self, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """A callback may have replaced the files that Trainer looks for."""
        try:
            load(*args, **kwargs)
        except ValueError as error:
            self._training.needs_check = True
            note(f"Trainer cannot load the weights, so they come from ciuic's record of the save: {error}")

    def _load_renamed(self, original: Callable[..., Any], result: Any) -> Any:
        """Transformers 5 saves experts under their published names, and Trainer's resume then leaves them out."""
        model = self._trainer.model
        converts = "transformers.core_model_loading" in sys.modules and isinstance(
            model, sys.modules["transformers"].PreTrainedModel
        )
        if converts and result.missing_keys and result.unexpected_keys and not self._done:
            saved = type(model).from_pretrained(self.path, config=model.config, dtype=model.dtype)
            state = saved.state_dict(keep_vars=True)
            sharded = {name: state.pop(name) for name in list(state) if hasattr(state[name], "ds_tensor")}
            for name, item in sharded.items():  # under ZeRO 3, one at a time
                with sys.modules["deepspeed"].zero.GatheredParameters([item]):
                    model.load_state_dict({name: item.data}, strict=False)
            result = model.load_state_dict(state, strict=False)
            result = result._replace(missing_keys=[key for key in result.missing_keys if key not in sharded])
        return original(result)

    def _loading_first(self, loop: Callable[..., Any], load: Callable[..., Any]) -> Callable[..., Any]:
        """Before the model is wrapped, so that the optimizer's own copy of the weights is made from the loaded ones."""

        @functools.wraps(loop)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if kwargs.get("resume_from_checkpoint") == self.path:
                with replaced(self._trainer, is_fsdp_enabled=False), _gathering():
                    load(self.path)
                self._before_sharding, self.shards = True, {SHARD_LOADS[0]: nothing}
                self._patch(_MODEL, nothing)
            return loop(*args, **kwargs)

        return wrapper

    def _load_schedule(self, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Trainer needs no file if the schedule is DeepSpeed's own."""
        try:
            load(*args, **kwargs)
        except (FileNotFoundError, ValueError):  # the latter with an old torch
            self._skips_schedule = True

    def loaded(self, step: int) -> None:
        """Without the optimizer's file, which a callback may also have deleted, Trainer loads no schedule."""
        self._done, scheduler = True, self._trainer.callback_handler.lr_scheduler
        if self._training.from_snapshot:
            return
        stateless = self._before_sharding or not getattr(self._trainer.optimizer, "state", None)
        if (lacks := stateless and not has_optimizer(self.path)) and self._program.first:
            cause = " (save_only_model)" if getattr(self._trainer.args, "save_only_model", False) else ""
            note(f"the checkpoint has no optimizer state{cause}")
        if (lacks or self._skips_schedule) and scheduler is not None:
            _continue_schedule(scheduler, step)

    def checked(self, step: int) -> None:
        """The check may have restored weights. DeepSpeed's stale 32-bit copy would replace them at the first step."""
        if self._before_sharding and (engine := getattr(self._trainer, "deepspeed", None)) is not None:
            engine.global_steps = step
            if engine.zero_optimization_stage() < 3:
                refresh = getattr(engine.optimizer, "_restore_from_bit16_weights", nothing)
                getattr(engine.optimizer, "refresh_fp32_params", refresh)()


@contextlib.contextmanager
def _gathering() -> Iterator[None]:
    """ZeRO 3 shards a model as it is created, so each layer is gathered for its load."""
    module = sys.modules["torch"].nn.Module
    original = module._load_from_state_dict  # noqa: SLF001

    def load_layer(layer: Any, state: Any, prefix: str, /, *args: Any, **kwargs: Any) -> Any:
        own = layer.named_parameters(recurse=False)
        empty = (item for name, item in own if prefix + name in state and not item.numel())  # else gathered
        sharded = [item for item in empty if hasattr(item, "ds_tensor")]
        if not sharded:
            return original(layer, state, prefix, *args, **kwargs)
        with sys.modules["deepspeed"].zero.GatheredParameters(sharded, modifier_rank=0):
            return original(layer, state, prefix, *args, **kwargs)

    module._load_from_state_dict = load_layer  # noqa: SLF001
    try:
        yield
    finally:
        module._load_from_state_dict = original  # noqa: SLF001


def _continue_schedule(scheduler: Any, step: int) -> None:
    if inspect.signature(scheduler.step).parameters.get("metrics"):
        return
    scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate's wrapper steps once per rank
    done = getattr(scheduler, "last_epoch", getattr(scheduler, "last_batch_iteration", step - 1) + 1)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about a scheduler step before the optimizer's
        for _ in range(step - max(0, done)):
            scheduler.step()
