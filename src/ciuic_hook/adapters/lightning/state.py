"""The state of a Lightning training: its own checkpoint, and each rank's random numbers and place in the epoch."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterable
from functools import cached_property
from typing import Any

from ciuic_hook.adapters.common.state import by_class, overridden, persistent_buffers
from ciuic_hook.adapters.common.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.resume.save_errors import next_multiple, pickle_error
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.runtime.position import Position, follow, is_stateful, order_of, set_order
from ciuic_hook.shared.snapshots.arena import Tensor
from ciuic_hook.shared.snapshots.capture import Files
from ciuic_hook.shared.snapshots.client import coded_reason
from ciuic_hook.shared.training.global_generators import random_state, set_random_state
from ciuic_hook.shared.verification.result import GRADIENTS, POSITION
from ciuic_hook.shared.verification.tensors import differing, sample
from ciuic_hook.verification.optimizers import Gradients, Optimizers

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


class LightningStateAdapter(StateAdapter):
    """Reads and restores the state of one call of `fit`."""

    trains = False

    def __init__(self, trainer: Any) -> None:
        self.weights = TrainedWeights(trainer.lightning_module, lambda: trainer.optimizers)
        self.totals: dict[str, Any] = {}  # of the epoch's metrics, until they are logged again
        self._trainer, self.device = trainer, trainer.strategy.root_device
        self.position = Position(self._followed_loader, self._iterators)
        self._restored: dict[str, Any] = {}
        self.rates: dict[str, Any] = {}  # see `keep_rates`
        follow(sys.modules["torch"].utils.data.DataLoader)

    def path(self, step: int) -> str:
        return os.path.abspath(checkpoint_path(self._trainer, step))

    def next_save(self, step: int) -> int | None:
        trainer = self._trainer
        due = [
            next_multiple(step, item._every_n_train_steps)  # noqa: SLF001
            for item in trainer.checkpoint_callbacks
            if hasattr(item, "save_top_k") and not overridden(item, "_save_checkpoint")
            if item.save_last or item.save_top_k
            if item._every_n_train_steps or item.every_n_epochs or item._train_time_interval  # noqa: SLF001
        ]
        return min((item for item in due if not 0 <= trainer.max_steps < item), default=None)

    def models(self) -> dict[str, Any]:
        return {"model": self._trainer.lightning_module}

    def roots(self) -> dict[str, Any]:
        trainer = self._trainer
        data = [] if overridden(trainer.datamodule, "state_dict") else [trainer.datamodule]
        own = by_class([*trainer.callbacks, *data, *(getattr(it, "dataset", None) for it in self._loaders)])
        own[GRADIENTS] = self.gradients
        return {**self.models(), **own, "hparams": trainer.lightning_module.hparams}

    @cached_property
    def gradients(self) -> Gradients:
        return Gradients(
            () if self._trainer.lightning_module.automatic_optimization else self._trainer.optimizers
        )

    def unchecked(self) -> list[str]:
        return self.gradients.unchecked()

    def ignored(self) -> list[Any]:
        return self._loaders

    def saved_state(self) -> Any:
        trainer = self._trainer
        return [
            persistent_buffers(trainer.lightning_module),
            [item.state_dict() for item in trainer.callbacks],
        ]

    def optimizers(self) -> Optimizers:
        trainer = self._trainer
        return Optimizers(trainer.optimizers, [item.scheduler for item in trainer.lr_scheduler_configs])

    def position_in_data(self) -> object:
        loaders, data = self._loaders, sys.modules["torch"].utils.data
        if len(loaders) != 1 or not isinstance(loaders[0], data.DataLoader):
            return None
        stream = isinstance(loaders[0].dataset, data.IterableDataset) and not is_stateful(loaders[0])
        trainer = self._trainer
        ended = self._restored.get("ended", trainer.is_last_batch)  # the next epoch's loader may be another
        if ended and self.position.workers.loses_draws and not self._restored:
            return POSITION
        batches = (
            0 if ended or not trainer.reload_dataloaders_every_n_epochs else trainer.num_training_batches
        )
        return None if stream else ((loaders[0].batch_size or 0) * trainer.world_size, batches)

    def is_complete(self) -> bool:
        return not self.trains

    def is_mixed_precision(self) -> bool:
        return "16" in str(self._trainer.precision)

    def obstacle(self) -> str:
        if self._unsupported:
            return coded_reason("snapshot_program.unsupported", what=self._unsupported)
        if self._own_save:
            return coded_reason("snapshot_program.side_effects", what=self._own_save)
        loaders = self._loaders
        if len(loaders) > 1:
            return coded_reason("snapshot_program.inexact", what="CombinedLoader")
        if loaders and not (is_stateful(loaders[0]) or self.position.state()):
            return coded_reason("snapshot_program.inexact", what=type(loaders[0]).__name__)
        return ""

    def collect(self, folder: str) -> Files:  # noqa: ARG002
        checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(False)  # noqa: SLF001
        add_supplement(checkpoint, self.weights)
        for values in map(checkpoint.get, ("datamodule_hyper_parameters", "hyper_parameters")):
            for name in list(values) if type(values) is dict else ():  # a copy, which a resume does not need
                if error := pickle_error(values[name]):
                    self.save_error = error
                    del values[name]
        return {"": checkpoint} if self._trainer.is_global_zero else {}

    def private(self) -> dict[str, Any]:
        trainer, loaders = self._trainer, self._loaders
        found: dict[str, Any] = {"random": random_state(), "ended": trainer.is_last_batch}
        epochs = trainer.fit_loop.epoch_progress.current
        found["in epoch"] = epochs.completed < epochs.ready
        found["metrics"] = dict(trainer._logger_connector._callback_metrics)  # noqa: SLF001
        found["totals"], found["rates"] = {}, self.rates
        found["reloaded"] = getattr(trainer.fit_loop, "_last_train_dl_reload_epoch", None)
        for key, item in trainer.fit_loop.epoch_loop._results.items():  # noqa: SLF001
            if not item.is_tensor or not item.meta.on_epoch or item.has_reset:
                continue
            total = {
                name: vars(item)[name] for name in ("value", "cumulated_batch_size") if name in vars(item)
            }
            if trainer.is_last_batch:  # it is not logged again
                names = (item.meta.name, item.meta.forked_name(False))
                found["metrics"].update(
                    dict.fromkeys(names, item.value / total.get("cumulated_batch_size", 1))
                )
            else:
                found["totals"][key] = total
        if len(loaders) == 1 and is_stateful(loaders[0]):  # Lightning saves that of rank 0 alone
            return {**found, "loader": loaders[0].state_dict()}
        fetched = len(getattr(trainer.fit_loop._data_fetcher, "batches", ()))  # noqa: SLF001
        return {**found, "position": self.position.state(fetched), "order": order_of(loaders)}

    def early(self, files: Files) -> tuple[Collection[str], Iterable[Tensor]]:
        return (), files[""]["state_dict"].values() if files else ()

    def restore(self, private: dict[str, Any]) -> None:
        """After the callbacks that begin the training."""
        self._restored, self.totals = private, dict(private.get("totals", {}))
        metrics = self._trainer._logger_connector._callback_metrics  # noqa: SLF001
        metrics.update({name: item.to(self.device) for name, item in private.get("metrics", {}).items()})
        for key in self.totals:  # Lightning would reset that of an earlier fit
            self._trainer.fit_loop.epoch_loop._results.pop(key, None)  # noqa: SLF001
        if private.get("ended"):
            set_random_state(private["random"])
            set_order(self._loaders, private.get("order", ()))
            saved = private.get("position", {})
            own = {"count": 0} if self._trainer.reload_dataloaders_every_n_epochs else {}  # new ones follow
            self.position.restore_draws({**saved, "workers": saved.get("workers", {}) | own}, continues=False)

    def keep_iterator(self) -> None:
        """A search between two epochs has made the next one's iterator, as it did before the restart."""
        if self._restored.get("ended"):
            self._restored = {}

    def before_epoch(self, *, rest: bool) -> None:
        """When nothing else comes before the next batch. `rest`: Lightning only completes the saved epoch."""
        restored, self._restored = self._restored, {}
        fetcher = self._trainer.fit_loop._data_fetcher  # noqa: SLF001
        if not restored:
            self.totals = {}
        elif restored.get("ended"):
            if not rest and "loader" not in restored:  # its iterator has drawn from other random numbers
                iter(fetcher)
        else:
            if "loader" in restored:
                self._loaders[0].load_state_dict(restored["loader"])
            position = restored.get("position", {})
            self.position.restore(position and {**position, "over": False})  # its fetcher may have read ahead
            if "loader" in restored or restored.get("position"):
                iter(fetcher)
            set_random_state(restored["random"])

    def continue_total(self, metric: Any) -> None:
        for name, value in self.totals.pop(f"{metric.meta.fx}.{metric.meta.name}", {}).items():
            setattr(metric, name, value.to(getattr(metric, name).device))

    def undo_for_hooks(self, weights: dict[str, Any]) -> Callable[[], None]:
        """What takes back the changes of repeated hooks to the loaded `weights` and to Lightning's callbacks."""
        module = self._trainer.lightning_module
        tensors = {name: item for name, item in module.named_parameters() if name in weights}
        before = sample(tensors)
        states = [vars(item) for item in self._trainer.callbacks if item.state_dict()]
        numbers = [{name: it for name, it in state.items() if type(it) in (int, float)} for state in states]

        def undo() -> None:
            self.weights.restore({name: weights[name] for name in differing(before, tensors)})
            for state, values in zip(states, numbers):
                state.update(values)

        return undo

    @property
    def _loaders(self) -> list[Any]:
        combined = getattr(self._trainer.fit_loop, "_combined_loader", None)
        return [] if combined is None else list(combined.flattened)

    def loader(self) -> Any:
        """None unless the training has exactly one."""
        return loaders[0] if len(loaders := self._loaders) == 1 else None

    def _iterators(self) -> Any:
        combined = getattr(self._trainer.fit_loop, "_combined_loader", None)
        return getattr(getattr(combined, "_iterator", None), "iterators", ())

    def _followed_loader(self) -> Any:
        return None if is_stateful(loader := self.loader()) else loader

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
