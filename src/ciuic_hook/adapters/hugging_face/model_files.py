"""The model's files in a snapshot of a Trainer: its live tensors, under the names that Trainer loads."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import io
import os
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from ciuic_hook.adapters.common.state import library_method, overridden
from ciuic_hook.adapters.common.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.resume.save_errors import error_of
from ciuic_hook.shared.snapshots.arena import Tensor
from ciuic_hook.shared.snapshots.capture import Files, capture, replaced
from ciuic_hook.shared.snapshots.image import Safetensors

_Layout = dict[str, dict[str, str]]  # by file and name in it: the key in the model's `state_dict`
_SAVES = ("save_pretrained", "_save_pretrained", "save_vocabulary", "to_json_file")
_HAVE_TOKENIZER = ("processing_class", "tokenizer", "data_collator")
_EMPTY = Safetensors({}, {"format": "pt"})


class ModelFiles:
    """Collects rank 0's model files. The library's save runs once, for configs and adapter names, and may fail."""

    def __init__(self, trainer: Any, weights: TrainedWeights, folder: str) -> None:
        self._trainer, self._weights, self._folder = trainer, weights, folder
        self._model = getattr(trainer.model, "_orig_mod", trainer.model)  # torch.compile
        engine = getattr(trainer, "deepspeed", None)
        self._in_engine = engine is not None  # DeepSpeed resumes from its own files
        sharded = self._sharded = engine is not None and engine.zero_optimization_stage() == 3
        self._is_adapter = bool(getattr(self._model, "peft_config", None))
        self._live = {} if sharded else self._state_dict()
        model, collator = self._model, getattr(trainer.data_collator, "tokenizer", None)
        self._tokenizer = vars(trainer).get("processing_class") or vars(trainer).get("tokenizer") or collator
        configs = list(model.peft_config.values()) if self._is_adapter else [getattr(model, "config", None)]
        self._configs = [*configs, getattr(model, "generation_config", None)]
        saved = self._library_files(sharded=sharded)
        self._constants = {
            path: data
            for path, data in saved.items()
            if isinstance(data, bytes) and not path.endswith((".index.json", ".safetensors"))
        }
        self._layout = self._adapter_layout(saved)
        self.converts_adapter = (
            self._is_adapter and not self._layout
        )  # as P-tuning saves its encoder's output
        # Trainer does not load the files of an adapter that was added to a model of transformers.
        self._pretrained = isinstance(self._model, sys.modules["transformers"].PreTrainedModel)
        if not sharded and (self._pretrained or not self._layout):
            self._layout.update(self._plain_layout())

    def collect(self) -> Files:
        parameter = sys.modules["torch"].nn.Parameter
        keys = [key for names in self._layout.values() for key in names.values()]
        if self._statistics or not all(isinstance(self._live[key], parameter) for key in keys):
            self._live = self._state_dict()  # a module may replace its buffers
        files: Files = dict(self._constants)
        for path, names in self._layout.items():
            tensors = {name: self._live[key] for name, key in names.items()}
            files[path] = (
                dataclasses.replace(_EMPTY, tensors=tensors) if path.endswith(".safetensors") else tensors
            )
        if not self._in_engine:
            supplement = self._weights.missing_from(self._live[key] for key in keys if key in self._loadable)
            supplement.update({key: self._live[key] for key in self._statistics})
            files.update({SUPPLEMENT: supplement} if supplement else {})
        return files

    def _state_dict(self) -> dict[str, Any]:
        model = self._trainer.model
        parameters = dict(model.named_parameters(remove_duplicate=False))
        return {
            key: parameters[key] if _same_memory(item, parameters.get(key)) else item
            for key, item in model.state_dict().items()
        }

    @cached_property
    def _loadable(self) -> set[str]:
        """A `state_dict` of the program's may return names that `load_state_dict` ignores."""
        return {name for name, _ in self._trainer.model.named_parameters(remove_duplicate=False)}

    @cached_property
    def _statistics(self) -> list[str]:
        """Buffers that change although their layer is frozen, as in a batch norm. Quantized weights are larger."""
        saved = {key for names in self._layout.values() for key in names.values()}
        return [
            key
            for key, item in self._trainer.model.named_buffers()
            if key in self._live and key not in saved and item.dim() <= int(item.is_floating_point())
        ]

    def save_error(self) -> str:
        """What Trainer's own save of the model raises. It gets only the tensors that it may refuse."""
        trainer, own = self._trainer, any(overridden(item, *_SAVES) for item in (self._model, *self._configs))
        if own or (self._sharded and self._is_adapter) or not (save := library_method(trainer, "_save")):
            return ""
        hidden = _HAVE_TOKENIZER if overridden(self._tokenizer, *_SAVES) else ()
        tensors = None if self._is_adapter else {} if self._in_engine else _unusual(self._live)

        def trial() -> None:
            with replaced(trainer, **dict.fromkeys(hidden)):
                files = self._quietly(lambda path: save(path, state_dict=tensors))
            for content in files.values():
                if isinstance(content, Safetensors):
                    inspect.unwrap(sys.modules["safetensors.torch"].save)(_unusual(content.tensors))

        return error_of(trial)

    def _library_files(self, *, sharded: bool) -> Files:
        trainer, model = self._trainer, self._model
        files = self._try(
            lambda path: sys.modules["torch"].save(trainer.args, os.path.join(path, "training_args.bin"))
        )
        for item in (self._tokenizer, *(self._configs[:-1] if sharded else ())):
            if not overridden(item, *_SAVES) and (save := library_method(item, "save_pretrained")):
                files.update(self._try(save))
        own = any(overridden(item, *_SAVES) for item in self._configs)
        if own or (sharded and self._is_adapter) or not (save := library_method(model, "save_pretrained")):
            return files
        options: dict[str, Any] = {} if self._is_adapter else {"state_dict": {}}
        return {**files, **self._try(lambda path: save(path, **options))}

    def _try(self, save: Callable[[str], object]) -> Files:
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # transformers 4 refuses a generation configuration that warns
            return self._quietly(save)
        return {}

    def _quietly(self, save: Callable[[str], object]) -> Files:
        with contextlib.redirect_stderr(io.StringIO()), warnings.catch_warnings(record=True):
            return capture(self._folder, save)

    def _adapter_layout(self, saved: Files) -> _Layout:
        """Empty unless each tensor of PEFT's files is one of the model's."""
        keys = {item.data_ptr(): key for key, item in self._live.items() if hasattr(item, "data_ptr")}
        layout: _Layout = {}
        for path, content in saved.items() if self._is_adapter else ():
            tensors = content.tensors if isinstance(content, Safetensors) else content
            for name, item in tensors.items() if isinstance(tensors, Mapping) else ():
                key = name if name in self._live else keys.get(item.data_ptr(), "")  # it clones tied weights
                if not key or self._live[key].shape != item.shape:
                    return {}
                layout.setdefault(path, {})[name] = key
        return layout

    def _plain_layout(self) -> _Layout:
        live, keys = self._live, list(self._live)
        if self._is_adapter:
            trained = self._weights.trained()
            keys = [key for key in keys if key in trained]
        elif self._pretrained:  # it ties weights again
            keys = list({id(live[key]): key for key in reversed(keys)}.values())[::-1]
        safe = getattr(self._trainer.args, "save_safetensors", True) and all(
            hasattr(live[key], "is_complex") and not live[key].is_complex() for key in keys
        )
        return {"model.safetensors" if safe else "pytorch_model.bin": {key: key for key in keys}}


def _unusual(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """What is no dense tensor, tensors that begin at one address, and the first that is not contiguous."""
    kinds = ((torch := sys.modules["torch"]).Tensor, torch.nn.Parameter)
    odd = {key: it for key, it in tensors.items() if getattr(it, "layout", None) != torch.strided}
    plain = [key for key, it in tensors.items() if type(it) in kinds and key not in odd]
    starts = Counter(filter(None, (tensors[key].data_ptr() for key in plain)))
    strided = [key for key in plain if not tensors[key].is_contiguous()][:1]
    return odd | {key: tensors[key] for key in plain if key in strided or starts[tensors[key].data_ptr()] > 1}


def _same_memory(item: Any, parameter: Tensor | None) -> bool:
    if parameter is None or not hasattr(item, "data_ptr"):
        return False
    return bool((item.data_ptr(), item.shape) == (parameter.data_ptr(), parameter.shape))
