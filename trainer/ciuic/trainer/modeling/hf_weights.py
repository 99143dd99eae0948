"""Streams Hugging Face weights, so that a model larger than host memory can be loaded.

DeepSeek publishes V3 and later ones in fp8, with a scale for each block of weights: both are multiplied out here.
"""

import logging
import math
import operator
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from ciuic.config.models.folder import CONFIG, read_object, weight_files, weights_problem
from ciuic.messages import Message
from ciuic.trainer.modeling.weight_files import Entry, entries
from ciuic.trainer.reshape.hub import parts
from ciuic.trainer.runtime.channel import Channel
from ciuic.trainer.runtime.errors import ConfigError, TrainerError

log = logging.getLogger(__name__)

_SCALE = "_scale_inv"
_EMBEDDING, _HEAD = "model.embed_tokens.weight", "lm_head.weight"


@contextmanager
def failing_together(ranks: Channel) -> Iterator[None]:
    """Raise one rank's error on all ranks, which would otherwise wait for it in their next collective."""
    failure = None
    try:
        yield
    except TrainerError as error:
        if ranks.size == 1:
            raise
        text = Message("models.on_rank", rank=ranks.rank, host=socket.gethostname(), what=error.args[0])
        failure = type(error)(str(text))
    if ranks.sums(failure is not None)[0]:
        raise ranks.from_leader(next(filter(None, ranks.to_leader(failure)), None))


class Published:
    """Reads Hugging Face weights from a directory: only their names and shapes, until values are needed.

    With `ranks`, all of them must construct it and call `check` and `fill` in the same order.
    """

    def __init__(self, directory: Path, ranks: Channel | None = None) -> None:
        """Raises ConfigError: a file cannot be read."""
        self.directory, self._ranks = directory, ranks or Channel(0, 1)
        with failing_together(self._ranks):
            self._open(directory)
        with failing_together(self._ranks):  # a file with an optional layer may be missing on one node
            if len(self._files) != self._ranks.from_leader(len(self._files)):
                raise ConfigError(Message("models.folders_differ", path=directory))

    def _open(self, directory: Path) -> None:
        if problem := weights_problem(directory):
            raise ConfigError(f"[model] init_from: {problem}; every node must be able to read this folder")
        self._files: dict[str, Entry] = {}
        for path in weight_files(directory):
            self._files |= entries(path)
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
        with failing_together(self._ranks):
            self._check(model)

    def _check(self, model: torch.nn.Module) -> None:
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

    def fill(self, name: str, target: torch.Tensor, elements: range | None = None) -> None:
        """Put the weight of this name into `target`, in the format that `target` has.

        With `elements`, positions in the flattened weight, only the rows that hold them are read and written.
        """
        elements = range(target.numel()) if elements is None else elements
        offset = 0
        with failing_together(self._ranks):
            for part, place in parts(name, tuple(target.shape)):
                length, *row = self._files[part].shape
                width = math.prod(row) or 1
                first = max(0, (elements.start - offset) // width)
                last = min(length, -((offset - elements.stop) // width))
                if first < last:
                    target[place][first:last].copy_(self._read(part, first, last))
                offset += length * width

    def _tie(self) -> None:
        """Keep a tied weight under the embedding's name. If the files have both, each rank compares its share."""
        head = self._files.pop(_HEAD, None)
        if head is None or (embedding := self._files.setdefault(_EMBEDDING, head)) is head:
            return
        share = -(-max(head.shape, default=0) // self._ranks.size)
        rows = slice(self._ranks.rank * share, (self._ranks.rank + 1) * share)
        if head.shape != embedding.shape or not torch.equal(embedding.read(rows), head.read(rows)):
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

    def _read(self, name: str, first: int, last: int) -> torch.Tensor:
        """These rows of a tensor, dequantized."""
        entry, scales = self._files[name], self._files.get(name + _SCALE)
        value = entry.read(slice(first, last))
        if scales is None:
            return value
        height, width = self._block
        blocks = [-(-size // block) for size, block in zip(entry.shape, self._block, strict=False)]
        if len(scales.shape) != 2 or any(map(operator.lt, scales.shape, blocks)):
            raise ConfigError(Message("models.block_scales", path=self.directory, name=name))
        scale = scales.read(slice(first // height, -(-last // height))).float()
        scale = scale.repeat_interleave(width, 1)[:, : value.shape[1]].repeat_interleave(height, 0)
        return value.to(torch.float32, copy=True).mul_(scale.narrow(0, first % height, last - first))


def _further(model: torch.nn.Module) -> str:
    """How the names of the layer after the last one begin."""
    return f"model.layers.{model.config.num_hidden_layers}."
