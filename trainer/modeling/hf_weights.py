"""Streams Hugging Face weights, so that a model larger than host memory can be loaded.

DeepSeek publishes V3 and later ones in fp8, with a scale for each block of weights: both are multiplied out here.
"""

import logging
import pickle
import re
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from contract.models.folder import CONFIG, read_object, weight_files, weights_problem
from trainer.reshape.hub import parts
from trainer.runtime.errors import ConfigError

log = logging.getLogger(__name__)

_SCALE = "_scale_inv"
_EMBEDDING, _HEAD = "model.embed_tokens.weight", "lm_head.weight"


@dataclass(frozen=True, kw_only=True)
class _Entry:
    """A tensor in a weight file."""

    shape: tuple[int, ...]
    read: Callable[[], torch.Tensor]


def _entries(path: Path) -> dict[str, _Entry]:
    """The tensors of a safetensors or PyTorch file, which is memory-mapped. Pickled code is never run."""
    try:
        if path.suffix == ".safetensors":
            file: Any = safe_open(path, framework="pt")
            return {
                name: _Entry(
                    shape=tuple(file.get_slice(name).get_shape()), read=partial(file.get_tensor, name)
                )
                for name in file.offset_keys()
            }
        tensors = torch.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
        return {name: _Entry(shape=tuple(value.shape), read=value.detach) for name, value in tensors.items()}
    except (pickle.UnpicklingError, AttributeError, LookupError, EOFError) as error:
        raise ConfigError(f"[model] init_from: {path} is damaged or holds more than plain tensors") from error
    except (OSError, ValueError, RuntimeError, SafetensorError) as error:
        raise ConfigError(f"[model] init_from: {path} cannot be loaded: {error}") from error


class Published:
    """The tensors of a directory. Nothing is read but their names and shapes until a weight is filled."""

    def __init__(self, directory: Path) -> None:
        """Raises ConfigError: a file cannot be read."""
        self.directory = directory
        if problem := weights_problem(directory):
            raise ConfigError(f"[model] init_from: {problem}; every node must be able to read this folder")
        self._files: dict[str, _Entry] = {}
        for path in weight_files(directory):
            self._files |= _entries(path)
        try:
            settings = read_object(directory / CONFIG)
        except (OSError, ValueError) as error:
            raise ConfigError(f"[model] init_from: {directory} cannot be loaded: {error}") from error
        self._block = (settings.get("quantization_config") or {}).get("weight_block_size", [128, 128])

    def has(self, name: str) -> bool:
        """Whether a weight of the network lies here; of experts the first one tells."""
        first, _ = parts(name, (1, 2, 1))[0]
        return first in self._files

    def check(self, model: torch.nn.Module) -> None:
        """Whether every weight of this network is here, in its size.

        Raises:
            ConfigError: some are not.
        """
        wanted = model.state_dict()
        if model.config.tie_word_embeddings:
            del wanted[_HEAD]
            self._tie()
        if any(name.endswith(".weight_scale") for name in self._files):
            raise ConfigError(
                f"[model] init_from: {self.directory} is quantised without block scales; convert it to bf16 first"
            )
        used = {part for name, value in wanted.items() for part, _ in parts(name, tuple(value.shape))}
        missing = {name for name in wanted if not self.has(name)}
        further = {name for name in wanted if name.startswith(_further(model))}
        if further and further <= missing:
            log.warning("%s has no layer that predicts one token further: it starts new", self.directory)
            missing -= further
        wrong = sorted(missing | set(self._of_another_size(wanted)))
        if wrong:
            raise ConfigError(
                f"[model] init_from: {self.directory} lacks {len(wrong)} of the network's tensors or has them in another"
                f" size: {', '.join(wrong[:6])}"
            )
        ignored = [_further(model).replace(".", r"\."), r"rotary_emb\.inv_freq", re.escape(_SCALE)]
        left = sorted(name for name in self._files.keys() - used if not re.search("|".join(ignored), name))
        if left:
            listed = ", ".join(left[:6])
            log.warning("%s: %d tensors are not used by the model: %s", self.directory, len(left), listed)

    def fill(self, name: str, target: torch.Tensor) -> None:
        """Put the weight of this name into `target`, in the format that `target` has."""
        for part, place in parts(name, tuple(target.shape)):
            target[place].copy_(self._read(part))

    def _tie(self) -> None:
        """Keep a tied weight under the embedding's name. Files have it under either name or both."""
        head = self._files.pop(_HEAD, None)
        if head is not None and not torch.equal(self._files.setdefault(_EMBEDDING, head).read(), head.read()):
            raise ConfigError(
                f"[model] init_from: the embedding and the output head in {self.directory} differ; set "
                "tie_word_embeddings to false in its config.json"
            )

    def _of_another_size(self, wanted: dict[str, Any]) -> Iterator[str]:
        for name, value in wanted.items():
            for part, place in parts(name, tuple(value.shape)):
                there = part in self._files
                if there and self._files[part].shape != value[place].shape:
                    yield name
                    break
                if not there and self.has(name):  # one of the experts
                    yield name
                    break

    def _read(self, name: str) -> torch.Tensor:
        value: torch.Tensor = self._files[name].read()
        if name + _SCALE not in self._files:
            return value
        scale = self._files[name + _SCALE].read().float()
        for dimension, size in enumerate(self._block):
            scale = scale.repeat_interleave(size, dimension).narrow(dimension, 0, value.shape[dimension])
        return value.float().mul_(scale)


def _further(model: torch.nn.Module) -> str:
    """How the names of the layer after the last one begin."""
    return f"model.layers.{model.config.num_hidden_layers}."
