"""The state of a Trainer, read from its live objects. No save method of the program's runs."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import sys
from collections.abc import Collection
from functools import cached_property
from typing import Any

from ciuic_hook._runtime.snapshots.capture import Files, capture
from ciuic_hook._runtime.snapshots.client import _reason
from ciuic_hook.adapters._state.common import (
    engine_obstacle,
    is_distributed_tensor,
    library_method,
    mentions,
    overridden,
    trimmed,
)
from ciuic_hook.adapters._state.model_files import ModelFiles
from ciuic_hook.adapters._state.weights import SUPPLEMENT, Checksums, TrainedWeights
from ciuic_hook.resume._restoring import Program
from ciuic_hook.resume.protection import files_under

_STATE = "trainer_state.json"
# Files of a checkpoint that do not change in training, and those that Trainer, PEFT and DeepSpeed write.
_CONSTANT = re.compile(
    r"(?!.*\.(pt|pth|safetensors|ckpt|pkl|np[yz])$)(.*(config|args|\.index|tokenizer|processor|_tokens(_map)?|chat_template|vocab|merges).*"
    r"|.*\.(md|py|png|log|jinja|model|tiktoken))"
)
_ORDINARY = re.compile(
    r"(optimizer|scheduler|scaler|ciuic-weights)\.pt|rng_state(_\d+)?\.pth|trainer_state\.json|latest|global_step\d+/.*_states\.pt"
    r"|(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)"
)
_SAVES = ("_save_optimizer_and_scheduler", "_save_scaler", "_save_rng_state")
_COUNTERS = ("_globalstep_last_logged", "_total_loss_scalar", "_initial_global_step", "current_flos")
_CHECKPOINT_FOLDER = r"output_dir|checkpoint[-_]?(dir|folder|path)|checkpoint-|^checkpoint$"


class TrainerProgram(Program):
    """`checkpoint`: the newest on disk, which shows what else the program saves."""

    def __init__(self, trainer: Any, checkpoint: str, rank: int) -> None:
        self.first = rank == 0
        self._trainer, self.device = trainer, trainer.args.device
        self.loss: Any = None
        self._unlogged: Any = None
        self.uneven_epochs = False
        self._checkpoint, self._checks = checkpoint, 1
        self._constants: Files = {}
        self._model_files: ModelFiles | None = None
        self._log, self._logged = b"", 0

    @cached_property
    def weights(self) -> TrainedWeights:
        """Not before `begin`: Trainer must be able to free the model that `model_init` replaces."""
        return TrainedWeights(self._trainer.model, self._optimizers)

    def initial_checksums(self, names: Collection[str]) -> Checksums:
        return TrainedWeights(self._trainer.model, self._optimizers).checksums(names) if names else {}

    def begin(self, checkpoint: str | None) -> None:
        """Trainer has loaded `checkpoint`, and may have made a new model and state."""
        self._model_files, self._log, self._logged = None, b"", 0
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

    def checksums(self) -> Checksums:
        return self.weights.checksums() if self.first and not self._unsupported else {}

    def path(self, step: int) -> str:
        return os.path.join(os.path.abspath(self._trainer.args.output_dir), f"checkpoint-{step}")

    def saved(self, path: str) -> None:
        """It is read twice: a callback on another rank may add its files a moment later."""
        self._checkpoint, self._checks = path, 2

    # -- whether a snapshot is as good as a checkpoint

    def obstacle(self, paths: Collection[str]) -> str:
        engine = self._engine
        if what := self._unsupported or (engine is not None and engine_obstacle(engine)):
            return _reason("snapshot_program.unsupported", what=what)
        if self._own_format:
            return _reason("snapshot_program.side_effects", what=self._own_format)
        if self._trainer.args.ignore_data_skip:
            return _reason("snapshot_program.inexact", what="ignore_data_skip")
        if self.uneven_epochs:
            return _reason("snapshot_program.uneven_epochs")
        return self._missing_files(paths) if self.first else ""

    def _missing_files(self, paths: Collection[str]) -> str:
        if not self._checkpoint:
            return self._suspect and _reason("snapshot_program.awaits_checkpoint", what=self._suspect)
        if self._checks and (paths or self._suspect):
            known = {_pattern(path) for path in paths}
            found = (os.path.relpath(file, self._checkpoint) for file in files_under(self._checkpoint))
            other = (path for path in found if not (_ORDINARY.fullmatch(path) or _CONSTANT.fullmatch(path)))
            if extra := sorted(path for path in other if _pattern(path) not in known):
                return _reason("snapshot_program.extra_files", files=", ".join(extra[:3]))
            self._checks -= 1
        return ""

    @property
    def _engine(self) -> Any:
        return getattr(self._trainer, "deepspeed", None)

    @cached_property
    def _unsupported(self) -> str:
        trainer = self._trainer
        if getattr(trainer, "is_fsdp_enabled", False) or is_distributed_tensor(trainer.model):
            return "FSDP, DTensor"
        if trainer.args.save_on_each_node and trainer.args.world_size > 1:
            return "save_on_each_node"
        return "" if self.device.type in {"cpu", "cuda"} else self.device.type

    @cached_property
    def _own_model_save(self) -> str:
        trainer = self._trainer
        return overridden(trainer, "save_model", "_save") or overridden(trainer.model, "save_pretrained")

    @cached_property
    def _own_format(self) -> str:
        """A save method that the library's cannot stand in for, as the program also loads that part in its own way."""
        trainer = self._trainer
        for name in _SAVES:
            own = overridden(trainer, name)
            if own and (
                overridden(trainer, name.replace("save", "load")) or not library_method(trainer, name)
            ):
                return own
        return overridden(trainer, "_load_from_checkpoint") and self._own_model_save

    @cached_property
    def _suspect(self) -> str:
        """Code that only a real save runs, and that may write into the checkpoint."""
        trainer = self._trainer
        if trainer.args.save_strategy == "no":
            return ""
        if own := self._own_model_save or overridden(trainer, *_SAVES):
            return own
        places = [
            (trainer, "_save_checkpoint"),
            *((item, "on_save") for item in trainer.callback_handler.callbacks),
        ]
        return next(filter(None, (mentions(*place, _CHECKPOINT_FOLDER) for place in places)), "")

    # -- collecting

    def collect(self, folder: str) -> Files:
        trainer, engine, first = self._trainer, self._engine, self.first and self._model_files is None

        def save(path: str) -> None:
            with contextlib.nullcontext() if engine is None else trimmed(engine, first=first):
                for method in self._saves:
                    method(path)

        files = capture(folder, save)
        if not self.first:  # on CPUs, Accelerate takes each of DeepSpeed's ranks for the only one
            return {
                path: item for path, item in files.items() if trainer.args.world_size > 1 or "_states" in path
            }
        if self._model_files is None:
            self._constants = {path: data for path, data in files.items() if path.endswith(".py")}
            self._model_files = ModelFiles(trainer, self.weights, folder)
        return {**self._constants, **self._model_files.collect(), **files, _STATE: self._state()}

    @cached_property
    def _saves(self) -> list[Any]:
        return [method for name in _SAVES if (method := library_method(self._trainer, name))]

    def save_supplement(self, folder: str) -> None:
        """The trained parameters that the program's next save may lack. A save that is only meant to export may lack any."""
        if self._engine is not None or self._unsupported:
            return
        files = self._model_files or ModelFiles(self._trainer, self.weights, os.path.join(folder, "model"))
        supplement = files.collect().get(SUPPLEMENT, {})
        if files.converts_adapter or (self._own_model_save and self._trainer.args.save_strategy == "no"):
            supplement.update(self.weights.trained())
        if supplement:
            sys.modules["torch"].save(supplement, os.path.join(folder, SUPPLEMENT))

    def private(self) -> dict[str, Any]:
        own = vars(self._trainer)
        return {
            "loss": self.loss,
            "counters": {name: own[name] for name in _COUNTERS if name in own},
            "callbacks": {key: item.state().get("attributes", {}) for key, item in self._callbacks().items()},
        }

    def restore(self, private: dict[str, Any]) -> None:
        """As training begins. Logged means and early stopping then go on as without the restart."""
        own = vars(self._trainer)
        own.update(private["counters"])
        for key, item in self._callbacks().items():
            vars(item).update(private["callbacks"].get(key, {}))
        self._unlogged = private["loss"]
        if "_tr_loss" in own:  # before transformers 5 it is a local variable
            self.note_loss(own["_tr_loss"])

    def note_loss(self, loss: Any) -> None:
        """Trainer's sum of the losses since its last log line."""
        self.loss, unlogged, self._unlogged = loss, self._unlogged, None
        if unlogged is not None:
            loss.add_(unlogged.to(loss.device))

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
        log = fields.pop("log_history")
        if len(log) <= self._logged:
            self._log, self._logged = b"", 0
        self._log += b"".join(json.dumps(entry).encode() + b",\n" for entry in log[self._logged : -1])
        self._logged = max(0, len(log) - 1)
        last = json.dumps(log[-1]) if log else ""
        return b"".join(
            (json.dumps(fields)[:-1].encode(), b', "log_history": [\n', self._log, last.encode(), b"]}\n")
        )


def _pattern(path: str) -> str:
    """The same for all ranks and steps."""
    return re.sub(r"\d+", "0", path)
