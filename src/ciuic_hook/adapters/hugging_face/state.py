"""The state of a Trainer, read from its live objects. No save method of the program's runs."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import sys
import tempfile
from collections.abc import Collection
from functools import cached_property, partial
from typing import Any

from ciuic_hook.adapters.common.state import (
    by_class,
    engine_obstacle,
    is_distributed_tensor,
    library_method,
    overridden,
    persistent_buffers,
    trimmed,
)
from ciuic_hook.adapters.common.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.adapters.hugging_face.fsdp import Fsdp2
from ciuic_hook.adapters.hugging_face.model_files import ModelFiles
from ciuic_hook.adapters.hugging_face.prefetch import Prefetch
from ciuic_hook.resume.save_errors import TRIAL, error_of, next_multiple
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.runtime.generators import Generators
from ciuic_hook.runtime.workers import Workers
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.saves.ledger import LedgerEntry
from ciuic_hook.shared.saves.protection import files_under
from ciuic_hook.shared.snapshots.capture import Files, capture, nothing, replaced
from ciuic_hook.shared.snapshots.client import coded_reason
from ciuic_hook.shared.training.global_generators import random_state, set_random_state
from ciuic_hook.shared.verification.tensors import local_bytes
from ciuic_hook.verification.optimizers import Optimizers

BESIDE = "beside"  # in the source of a save: its callbacks have added a file to the output folder
_STATE = "trainer_state.json"
_MODEL = re.compile(r"(adapter_|pytorch_)?model[-\dof]*\.(safetensors|bin)(\.index\.json)?")
_SAVES = ("_save_optimizer_and_scheduler", "_save_scaler", "_save_rng_state")
_COUNTERS = ("_globalstep_last_logged", "_total_loss_scalar", "_initial_global_step", "current_flos")
_LOADS = ("_load_from_checkpoint", *(name.replace("save", "load") for name in _SAVES))


class TrainerStateAdapter(StateAdapter):
    """Reads and restores a Trainer's state. `save`: the program's newest, which shows what else it saves."""

    def __init__(self, trainer: Any, save: LedgerEntry | None, rank: int) -> None:
        self.first = rank == 0
        self._trainer, self.device = trainer, trainer.args.device
        self.fsdp = Fsdp2.of(trainer)
        self.uses_dcp = self.fsdp is not None
        self.loss: Any = None
        self._unlogged: Any = None
        self.pending: dict[str, Any] = {}  # what a resume from the snapshot that is being taken must do first
        self.uneven_epochs, self.prefetch, self.workers = False, Prefetch(), Workers()
        self._in_resumed_epoch = False
        self.checkpoint = save.path if save else ""
        self.call: dict[str, Any] = {}  # as `pending`, while Trainer evaluates and saves
        # Before 4.46, a training that has ended cannot be kept from doing one more step.
        self.can_repeat = hasattr(trainer, "get_batch_samples")
        self.after_callbacks = False  # the save is being recorded again, just after those that a resume skips
        self._random: dict[str, Any] = {}
        self.writes_beside = bool(save and save.source.get(BESIDE))
        self._paths: set[str] = set()  # of the last snapshot
        self._loaded: list[str] = []  # of the one that was loaded
        self._adds_files = ("", True)  # by checkpoint
        self._constants: Files = {}
        self._model_files: ModelFiles | None = None
        self._saved_files: ModelFiles | None = None  # on a rank that has taken no snapshot of the model
        self._log, self._logged = b"", 0

    @cached_property
    def weights(self) -> TrainedWeights:
        """Not before `begin`: Trainer must be able to free the model that `model_init` replaces."""
        return TrainedWeights(self._trainer.model, self._optimizers)

    def begin(self, checkpoint: str | None) -> None:
        """Trainer has loaded `checkpoint`, and may have made a new model and state."""
        self._model_files, self._saved_files, self._log, self._logged = None, None, b"", 0
        vars(self).pop("weights", None)
        if checkpoint and os.path.exists(path := os.path.join(checkpoint, SUPPLEMENT)):
            self.weights.restore(sys.modules["torch"].load(path, map_location="cpu", weights_only=True))

    def _optimizers(self) -> list[Any]:
        """DeepSpeed's and FSDP's hold shards."""
        trainer = self._trainer
        sharded = getattr(trainer, "is_deepspeed_enabled", False) or getattr(
            trainer, "is_fsdp_enabled", False
        )
        return [] if sharded or trainer.optimizer is None else [trainer.optimizer]

    def path(self, step: int) -> str:
        return os.path.join(os.path.abspath(self._trainer.args.output_dir), f"checkpoint-{step}")

    def flush_path(self, step: int) -> str:
        """A script that finds its newest checkpoint by name must not get one that lacks its own files."""
        if self.first and self._own_save and self._adds_files[0] != self.checkpoint:
            self._adds_files = (self.checkpoint, self.writes_beside or self._has_more_than(self._paths))
        folder, name = os.path.split(self.path(step))
        unusual = (self._own_save and self._adds_files[1]) or (self.fsdp and not self.fsdp.is_ordinary)
        taken = self.checkpoint == self.path(step)  # by one that may lack the optimizer
        return os.path.join(folder, f"ciuic-{name}" if unusual or taken else name)

    def next_save(self, step: int) -> int | None:
        state, args = self._trainer.state, self._trainer.args
        if self._own_checkpoints or overridden(state, "save_to_json") or args.save_strategy == "no":
            return None
        whole = args.save_strategy == "epoch" and args.max_steps <= 0 and not args.num_train_epochs % 1
        epoch = state.max_steps // state.num_train_epochs if whole else 0
        due = next_multiple(step, state.save_steps if args.save_strategy == "steps" else epoch)
        if due <= state.max_steps:
            return due
        return int(state.max_steps) if hasattr(state, "stateful_callbacks") else None  # transformers 4.41

    def saves_suffice(self) -> bool:
        return self.saves_optimizer() and not self._own_checkpoints

    def saves_optimizer(self) -> bool:
        return not (vars(self._trainer.args).get("save_only_model") or overridden(self._trainer, *_SAVES))

    def _has_more_than(self, paths: Collection[str]) -> bool:
        """Whether the program's checkpoint has other files, or may have."""
        found = {_pattern(path) for path in _files_in(self.checkpoint) if not _MODEL.fullmatch(path)}
        return not found or not found <= set(map(_pattern, paths))

    # -- what a resume is checked against

    def models(self) -> dict[str, Any]:
        return {"model": self._trainer.model}

    def roots(self) -> dict[str, Any]:
        trainer = self._trainer
        own = by_class([*trainer.callback_handler.callbacks, trainer.data_collator])
        loss = getattr(trainer, "compute_loss_func", None)
        given = {"arguments": trainer.args, "compute_loss_func": loss}
        if not isinstance(trainer.train_dataset, (list, tuple, dict)):
            given["dataset"] = trainer.train_dataset
        return {**self.models(), type(trainer).__name__: trainer, **own, **given}

    def ignored(self) -> list[Any]:
        trainer = self._trainer
        samples = [it for it in (trainer.train_dataset, trainer.eval_dataset) if isinstance(it, list)]
        wrapped = [] if trainer.model_wrapped is trainer.model else [trainer.model_wrapped]
        return [trainer.callback_handler.train_dataloader, *wrapped, *samples]

    def optimizers(self) -> Optimizers:
        return Optimizers([self._trainer.optimizer], [self._trainer.lr_scheduler])

    def saves_frozen(self) -> bool:
        return not getattr(self._trainer.model, "peft_config", None)

    def host_bytes(self) -> int:
        """Every rank copies its weights to the host, and the first one gathers those that are sharded."""
        if not self.first:
            return local_bytes(self.parameters())
        return sum(getattr(it, "ds_numel", it.numel()) * it.element_size() for it in self.parameters())

    def saves_more(self) -> bool:
        """Whether the program's own checkpoints may have state that the framework's lack."""
        return self._own_save

    def saved_state(self) -> Any:
        return persistent_buffers(self._trainer.model) if self.saves_frozen() else ()

    def adds_state(self) -> bool:
        other_format = self._own_model_save or overridden(self._trainer, *_SAVES)
        return self._own_save and bool(
            other_format or self.writes_beside or self._has_more_than(self._loaded)
        )

    def position_in_data(self) -> object:
        """Trainer computes it from the step."""
        args, loader = self._trainer.args, self._trainer.callback_handler.train_dataloader
        stream = isinstance(self._trainer.train_dataset, sys.modules["torch"].utils.data.IterableDataset)
        if stream or args.ignore_data_skip or not hasattr(loader, "__len__"):
            return None
        return args.train_batch_size * args.gradient_accumulation_steps * args.world_size

    @property
    def repeats_stream(self) -> bool:
        """Whether an epoch is a pass over data without a length, and a resume can begin in any of them."""
        trainer = self._trainer
        return hasattr(trainer, "_init_training_state") and not hasattr(trainer.train_dataset, "__len__")

    def is_complete(self) -> bool:
        state = self._trainer.state
        return bool(state.global_step >= state.max_steps or self._trainer.control.should_training_stop)

    def is_mixed_precision(self) -> bool:
        return bool(self._trainer.args.bf16 or self._trainer.args.fp16)

    # -- whether a snapshot is as good as a checkpoint

    def obstacle(self) -> str:
        engine = self._engine
        if what := self._unsupported or (engine is not None and engine_obstacle(engine)):
            return coded_reason("snapshot_program.unsupported", what=what)
        if self._own_format:
            return coded_reason("snapshot_program.side_effects", what=self._own_format)
        if self._trainer.args.ignore_data_skip:
            return coded_reason("snapshot_program.inexact", what="ignore_data_skip")
        return coded_reason("snapshot_program.uneven_epochs") if self.uneven_epochs else ""

    @property
    def _engine(self) -> Any:
        return getattr(self._trainer, "deepspeed", None)

    @cached_property
    def _unsupported(self) -> str:
        trainer = self._trainer
        if not hasattr(trainer, _SAVES[0]):  # its optimizer is saved only with the whole checkpoint
            return f"transformers {sys.modules['transformers'].__version__}"
        if self.fsdp is None and getattr(trainer, "is_fsdp_enabled", False):
            return "FSDP1"
        if self.fsdp is None and is_distributed_tensor(trainer.model):
            return "DTensor"
        if trainer.args.save_on_each_node and trainer.args.world_size > 1:
            return "save_on_each_node"
        return "" if self.device.type in {"cpu", "cuda"} else self.device.type

    @cached_property
    def _own_model_save(self) -> str:
        trainer = self._trainer
        return overridden(trainer, "save_model", "_save") or overridden(trainer.model, "save_pretrained")

    @cached_property
    def _own_checkpoints(self) -> bool:
        module = type(self._trainer)._save_checkpoint.__module__  # noqa: SLF001 - TRL's only adds a model card
        own = not module.startswith("trl.") and overridden(self._trainer, "_save_checkpoint")
        return bool(own or self._own_model_save)

    @cached_property
    def _own_format(self) -> str:
        """A save method that the library's cannot stand in for."""
        trainer = self._trainer
        return overridden(trainer, *(name for name in _SAVES if not library_method(trainer, name)))

    @cached_property
    def _own_save(self) -> bool:
        """Whether a checkpoint runs code of the program's."""
        trainer = self._trainer
        callbacks = by_class(trainer.callback_handler.callbacks).values()
        own = self._own_model_save or overridden(trainer, "_save_checkpoint", *_SAVES)
        return bool(own or any(overridden(item, "on_save") for item in callbacks))

    def snapshot_loads(self, snapshot: str) -> dict[str, Any]:
        """The library's methods in place of the program's, which may expect what its own save adds."""
        self._loaded = _files_in(snapshot)
        own = [name for name in _LOADS if overridden(self._trainer, name) and self.adds_state()]
        return {name: method for name in own if (method := library_method(self._trainer, name))}

    # -- collecting

    def collect(self, folder: str) -> Files:
        trainer, engine, first = self._trainer, self._engine, self.first and self._model_files is None

        def save(path: str) -> None:
            with contextlib.nullcontext() if engine is None else trimmed(engine, first=first):
                for method in self._saves:
                    method(path)

        if self.fsdp is not None:
            with replaced(
                sys.modules["transformers.trainer"], save_fsdp_model=nothing, save_fsdp_optimizer=nothing
            ):
                files = {**capture(folder, save), **self.fsdp.collect()}
            self._paths = {*files, _STATE}
            return {**files, _STATE: self._state()} if self.first else files
        files = capture(folder, save)
        if not self.first:  # on CPUs, Accelerate takes each of DeepSpeed's ranks for the only one
            return {
                path: item for path, item in files.items() if trainer.args.world_size > 1 or "_states" in path
            }
        if self._model_files is None:
            self._constants = {path: data for path, data in files.items() if path.endswith(".py")}
            self._model_files = ModelFiles(trainer, self.weights, folder)
            self.save_error = attempt(TRIAL, self._model_files.save_error) or ""
        files = {**self._constants, **self._model_files.collect(), **files, _STATE: self._state()}
        self._paths = set(files)
        return files

    @cached_property
    def _saves(self) -> list[Any]:
        return [method for name in _SAVES if (method := library_method(self._trainer, name))]

    def unsaved(self) -> dict[str, Any]:
        if not self._trainer.model.state_dict.__module__.startswith("torch."):  # it may rename or omit any
            return self.weights.trained()
        return {} if self.saves_frozen() else self._supplement()

    def _supplement(self) -> dict[str, Any]:
        if self._engine is not None or self.fsdp or self._unsupported:
            return {}
        if (files := self._model_files or self._saved_files) is None:
            with tempfile.TemporaryDirectory() as folder:
                files = self._saved_files = ModelFiles(
                    self._trainer, self.weights, os.path.join(folder, "model")
                )
        return {
            **files.collect().get(SUPPLEMENT, {}),
            **(self.weights.trained() if files.converts_adapter else {}),
        }

    def save_supplement(self, folder: str) -> None:
        """The trained parameters that the program's next save may lack. A save that is only meant to export may lack any."""
        supplement = self._supplement()
        if self._own_model_save and self._trainer.args.save_strategy == "no" and self._optimizers():
            supplement.update(self.weights.trained())
        if supplement:
            sys.modules["torch"].save(supplement, os.path.join(folder, SUPPLEMENT))

    def private(self) -> dict[str, Any]:
        own = vars(self._trainer)
        return {
            "loss": self.loss,
            "pending": self.pending,
            "call": self.call,
            "random": random_state() if self.after_callbacks else {},
            "prefetch": self.prefetch.state(),
            "workers": self.workers.state(),
            "draws": Generators.of(self._trainer.callback_handler.train_dataloader).state(),
            "draws ahead": self.prefetch.draws,
            "counters": {name: own[name] for name in _COUNTERS if name in own},
            "callbacks": {key: item.state().get("attributes", {}) for key, item in self._callbacks().items()},
        }

    def restore(self, private: dict[str, Any]) -> None:
        """As training begins. Logged means and early stopping then go on as without the restart."""
        own = vars(self._trainer)
        own.update(private["counters"])
        self._random = private.get("random", {})
        for key, item in self._callbacks().items():
            vars(item).update(private["callbacks"].get(key, {}))
        continues = bool((self._trainer.state.epoch or 0) % 1 and not self._trainer.args.ignore_data_skip)
        self.prefetch.restore(private.get("prefetch", []) if continues else [])
        self.prefetch.draws = private.get("draws ahead", {}) if continues else {}
        Generators.of(self._trainer.callback_handler.train_dataloader).restore(private.get("draws", {}))
        self.workers.restore(private.get("workers", {}), continues=continues)
        self._in_resumed_epoch = continues
        self._unlogged = private["loss"] if private["loss"] is None else private["loss"].to(self.device)
        if "_tr_loss" in own:  # before transformers 5 it is a local variable
            self.note_loss(own["_tr_loss"])

    def generators_loaded(self) -> None:
        """The checkpoint has their state from before the callbacks that follow a save."""
        if self._random:
            set_random_state(self._random)
        self._random = {}
        self.prefetch.generators_loaded()

    def epoch_ends(self) -> None:
        """Trainer has read the rest of a resumed epoch from a copy of its loader, whose workers end with it."""
        if self._in_resumed_epoch:
            self.workers.restore(self.workers.state(), continues=False)
        self._in_resumed_epoch = False

    def note_loss(self, loss: Any) -> None:
        """Trainer's sum of the losses since its last log line."""
        if loss is self._unlogged:  # a resume has passed it to the call that the snapshot preceded
            self.loss = loss
            return
        self.loss, unlogged, self._unlogged = loss, self._unlogged, None
        if unlogged is not None:
            loss.add_(unlogged.to(loss.device))

    def running_loss(self) -> Any:
        """That sum, before Trainer has shown its own tensor."""
        return self.loss if self._unlogged is None else self._unlogged

    def _callbacks(self) -> dict[str, Any]:
        """Those that have a state, by their place among them and their class."""
        exportable = vars(sys.modules["transformers.trainer_callback"]).get("ExportableState", ())
        found = (item for item in self._trainer.callback_handler.callbacks if isinstance(item, exportable))
        return {f"{number} {type(item).__name__}": item for number, item in enumerate(found)}

    def _state(self) -> bytes:
        """trainer_state.json. Old log entries are encoded once; a callback may still change the last."""
        trainer, state = self._trainer, self._trainer.state
        fields = {item.name: getattr(state, item.name) for item in dataclasses.fields(state)}
        if "stateful_callbacks" in fields:
            callbacks = [*self._callbacks().values(), trainer.control]
            fields["stateful_callbacks"] = type(state)(stateful_callbacks=callbacks).stateful_callbacks
        log, dumps = fields.pop("log_history"), partial(json.dumps, default=self._plain)
        if len(log) <= self._logged:
            self._log, self._logged = b"", 0
        self._log += b"".join(dumps(entry).encode() + b",\n" for entry in log[self._logged : -1])
        self._logged = max(0, len(log) - 1)
        last = dumps(log[-1]) if log else ""
        return b"".join(
            (dumps(fields)[:-1].encode(), b', "log_history": [\n', self._log, last.encode(), b"]}\n")
        )

    def _plain(self, value: Any) -> Any:
        """For what JSON cannot hold, such as a logged tensor."""
        state = type(self._trainer.state)(log_history=[value])
        self.save_error = self.save_error or error_of(lambda: json.dumps(dataclasses.asdict(state)))
        return value.tolist() if hasattr(value, "tolist") else str(value)


def _files_in(folder: str) -> list[str]:
    return [os.path.relpath(file, folder) for file in files_under(folder)] if os.path.isdir(folder) else []


def _pattern(path: str) -> str:
    """The same for all ranks and steps."""
    return re.sub(r"\d+", "0", re.sub(r"/(\.metadata|\w+\.distcp)$", "", path))
