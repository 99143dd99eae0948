"""A Trainer's FSDP2 model and optimizer in a snapshot: Accelerate's sharded format, whichever the program saves in."""

from __future__ import annotations

import inspect
import os
import warnings
from typing import Any

from ciuic_hook.shared.snapshots.capture import Files, nothing, replaced
from ciuic_hook.snapshots.dcp_files import DcpState

_MODEL, _OPTIMIZER = "pytorch_model_fsdp_0", "optimizer_0"


class Fsdp2:
    """Of a PEFT model it holds what is not frozen, under the model's own names."""

    def __init__(self, trainer: Any) -> None:
        from torch.distributed import checkpoint
        from torch.distributed.checkpoint import state_dict

        self._trainer, self._dcp, self._states = trainer, checkpoint, state_dict

    @classmethod
    def of(cls, trainer: Any) -> Fsdp2 | None:
        plugin = getattr(trainer, "is_fsdp_enabled", False) and trainer.accelerator.state.fsdp_plugin
        return cls(trainer) if getattr(plugin, "fsdp_version", 1) == 2 else None

    @property
    def is_ordinary(self) -> bool:
        """Whether the program could load it without ciuic."""
        plugin = self._trainer.accelerator.state.fsdp_plugin
        return "SHARDED" in str(plugin.state_dict_type) and not self._is_adapter

    @property
    def _is_adapter(self) -> bool:
        return bool(getattr(self._trainer.model, "peft_config", None))

    @property
    def _optimizer(self) -> Any:
        """Without Accelerate's wrapper, whose step also updates the loss scaler."""
        return getattr(self._trainer.optimizer, "optimizer", self._trainer.optimizer)

    def collect(self) -> Files:
        model = self._model()  # first: it shards the parameters that an evaluation has left gathered
        with replaced(self._optimizer, step=nothing):  # torch steps an optimizer that has no state yet
            optimizer = self._states.get_optimizer_state_dict(self._trainer.model, self._optimizer)
        return {_MODEL: DcpState(model=model), _OPTIMIZER: DcpState(optimizer=optimizer)}

    def _model(self) -> Any:
        options = self._states.StateDictOptions(ignore_frozen_params=self._is_adapter)
        return self._states.get_model_state_dict(self._trainer.model, options=options)

    def load_model(self, snapshot: str) -> Any:
        self._load(
            state := {"model": self._model()}, self._dcp.FileSystemReader(os.path.join(snapshot, _MODEL))
        )
        options = self._states.StateDictOptions(strict=not self._is_adapter)
        return self._states.set_model_state_dict(self._trainer.model, state["model"], options=options)

    def load_optimizer(self, snapshot: str) -> None:
        """A parameter that has had no gradient has no state."""
        reader = self._dcp.FileSystemReader(os.path.join(snapshot, _OPTIMIZER))
        state = self._states.get_optimizer_state_dict(self._trainer.model, self._optimizer)
        saved = {path[2] for path in reader.read_metadata().planner_data.values() if path[1] == "state"}
        state["state"] = {name: item for name, item in state["state"].items() if name in saved}
        self._load({"optimizer": state}, reader)
        options = self._states.StateDictOptions(strict=False)
        self._states.set_optimizer_state_dict(self._trainer.model, self._optimizer, state, options=options)

    def _load(self, state: dict[str, Any], reader: Any) -> None:
        """Each rank reads its shards alone. In older versions of torch, only the deprecated function can."""
        alone = "no_dist" in inspect.signature(self._dcp.load).parameters
        load: Any = self._dcp.load if alone else self._dcp.load_state_dict
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that there is only one process
            load(state, storage_reader=reader, no_dist=True)
