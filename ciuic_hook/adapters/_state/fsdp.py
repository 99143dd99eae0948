"""A Trainer's FSDP2 model and optimizer in a snapshot: Accelerate's sharded format, whichever the program saves in."""

from __future__ import annotations

import os
from typing import Any

from ciuic_hook._runtime.snapshots.capture import Files
from ciuic_hook._runtime.snapshots.dcp_files import DcpState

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

    def collect(self) -> Files:
        return {_MODEL: DcpState(model=self._model()), _OPTIMIZER: DcpState(optimizer=self._optimizer())}

    def _model(self) -> Any:
        options = self._states.StateDictOptions(ignore_frozen_params=self._is_adapter)
        return self._states.get_model_state_dict(self._trainer.model, options=options)

    def _optimizer(self) -> Any:
        return self._states.get_optimizer_state_dict(self._trainer.model, self._trainer.optimizer)

    def load_model(self, snapshot: str) -> Any:
        self._dcp.load(state := {"model": self._model()}, checkpoint_id=os.path.join(snapshot, _MODEL))
        options = self._states.StateDictOptions(strict=not self._is_adapter)
        return self._states.set_model_state_dict(self._trainer.model, state["model"], options=options)

    def load_optimizer(self, snapshot: str) -> None:
        """A parameter that has had no gradient has no state."""
        reader, state = self._dcp.FileSystemReader(os.path.join(snapshot, _OPTIMIZER)), self._optimizer()
        saved = {path[2] for path in reader.read_metadata().planner_data.values() if path[1] == "state"}
        state["state"] = {name: item for name, item in state["state"].items() if name in saved}
        self._dcp.load({"optimizer": state}, storage_reader=reader)
        options = self._states.StateDictOptions(strict=False)
        self._states.set_optimizer_state_dict(
            self._trainer.model, self._trainer.optimizer, state, options=options
        )
