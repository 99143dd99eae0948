"""The state of a Lightning training: its own checkpoint, and each rank's random numbers and place in the epoch."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Any

from ciuic_hook._runtime.position import Position, follow, is_stateful, random_state, set_random_state
from ciuic_hook._runtime.snapshots.arena import Tensor
from ciuic_hook._runtime.snapshots.capture import Files
from ciuic_hook._runtime.snapshots.client import _reason
from ciuic_hook.adapters._state.common import overridden
from ciuic_hook.adapters._state.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.resume._restoring import Program

PREFIX = "ciuic-step="
_STRATEGIES = {"SingleDeviceStrategy", "DDPStrategy"}


def checkpoint_path(trainer: Any, step: int) -> str:
    """For a checkpoint that the program has not asked for."""
    folder = getattr(trainer.checkpoint_callback, "dirpath", None)
    return os.path.join(
        folder or os.path.join(trainer.default_root_dir, "checkpoints"), f"{PREFIX}{step}.ckpt"
    )


def add_supplement(checkpoint: dict[str, Any], weights: TrainedWeights) -> None:
    if supplement := weights.missing_from(checkpoint["state_dict"].values()):
        checkpoint[SUPPLEMENT] = supplement


class LightningProgram(Program):
    """One call of `fit`."""

    def __init__(self, trainer: Any, weights: TrainedWeights) -> None:
        self._weights = weights
        self._trainer, self.device = trainer, trainer.strategy.root_device
        self.position = Position(self._is_train_loader)
        self._restored: dict[str, Any] = {}
        follow(sys.modules["torch"].utils.data.DataLoader)

    def path(self, step: int) -> str:
        return os.path.abspath(checkpoint_path(self._trainer, step))

    def obstacle(self, paths: Collection[str]) -> str:  # noqa: ARG002
        if self._unsupported:
            return _reason("snapshot_program.unsupported", what=self._unsupported)
        if self._own_save:
            return _reason("snapshot_program.side_effects", what=self._own_save)
        loaders = self._loaders
        if len(loaders) > 1:
            return _reason("snapshot_program.inexact", what="CombinedLoader")
        if loaders and not (is_stateful(loaders[0]) or self.position.state()):
            return _reason("snapshot_program.inexact", what=type(loaders[0]).__name__)
        return ""

    def collect(self, folder: str) -> Files:  # noqa: ARG002
        checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(False)  # noqa: SLF001
        add_supplement(checkpoint, self._weights)
        return {"": checkpoint} if self._trainer.is_global_zero else {}

    def private(self) -> dict[str, Any]:
        (loader,), fetcher = self._loaders, self._trainer.fit_loop._data_fetcher  # noqa: SLF001
        if is_stateful(loader):  # Lightning saves that of rank 0 alone
            return {"random": random_state(), "loader": loader.state_dict()}
        return {
            "random": random_state(),
            "position": self.position.state(len(getattr(fetcher, "batches", ()))),
        }

    def early(self, files: Files) -> tuple[Collection[str], Iterable[Tensor]]:
        return (), files[""]["state_dict"].values() if files else ()

    def restore(self, private: dict[str, Any]) -> None:
        self._restored = private

    def before_epoch(self) -> None:
        """Once after `restore`, when nothing else comes before the next batch."""
        restored, self._restored = self._restored, {}
        if "loader" in restored:
            self._loaders[0].load_state_dict(restored["loader"])
        if restored:
            self.position.restore(restored.get("position", {}))
            iter(self._trainer.fit_loop._data_fetcher)  # noqa: SLF001
            set_random_state(restored["random"])

    @property
    def _loaders(self) -> list[Any]:
        combined = getattr(self._trainer.fit_loop, "_combined_loader", None)
        return [] if combined is None else list(combined.flattened)

    def _is_train_loader(self, loader: Any) -> bool:
        loaders = self._loaders
        return len(loaders) == 1 and loaders[0] is loader and not is_stateful(loader)

    @cached_property
    def _unsupported(self) -> str:
        strategy = self._trainer.strategy
        kinds = [item.__name__ for item in type(strategy).__mro__ if "lightning" in item.__module__]
        if kinds[0] not in _STRATEGIES:
            return kinds[0]
        if (writer := type(strategy.checkpoint_io).__name__) != "TorchCheckpointIO":
            return writer
        scheme, remote, _ = checkpoint_path(self._trainer, 0).partition("://")
        if remote:
            return scheme + remote
        return "" if self.device.type in {"cpu", "cuda"} else self.device.type

    @cached_property
    def _own_save(self) -> str:
        trainer = self._trainer
        owners = (trainer.lightning_module, trainer.precision_plugin, *trainer.callbacks)
        return next(filter(None, (overridden(owner, "on_save_checkpoint") for owner in owners)), "")
