"""The state of torchtitan's Trainer: the objects that its checkpoint manager saves."""

from __future__ import annotations

import os
from typing import Any

from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.shared.snapshots.capture import Files
from ciuic_hook.shared.snapshots.client import coded_reason
from ciuic_hook.shared.training.global_generators import random_state
from ciuic_hook.shared.verification.steps import numbers_of
from ciuic_hook.snapshots.dcp_files import DcpState
from ciuic_hook.verification.optimizers import Optimizers


class TorchtitanStateAdapter(StateAdapter):
    """A snapshot is one of its ordinary checkpoints."""

    uses_dcp = True

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._engine, self.device = trainer, trainer.engine, trainer.engine.device
        self._states = trainer.engine.checkpointer.states
        self.folder: str = os.path.abspath(trainer.engine.checkpointer.folder)

    def path(self, step: int) -> str:
        return os.path.join(self.folder, f"step-{step}")

    def obstacle(self) -> str:
        kind = self.device.type
        return "" if kind in {"cpu", "cuda"} else coded_reason("snapshot_program.unsupported", what=kind)

    def collect(self, folder: str) -> Files:  # noqa: ARG002
        states = {name: item.state_dict() for name, item in self._states.items()}
        return {"": DcpState(states.pop("model"), **states)}

    def models(self) -> dict[str, Any]:
        return {f"model{number or ''}": part for number, part in enumerate(self._engine.model_parts)}

    def roots(self) -> dict[str, Any]:
        return {**self.models(), "train_state": self._engine}

    def optimizers(self) -> Optimizers:
        return Optimizers(self._states["optimizer"].optimizers, self._states["lr_scheduler"].schedulers)

    def position_in_data(self) -> object:
        return repr(list(numbers_of(self._trainer.dataloader.state_dict())))

    def is_complete(self) -> bool:
        return not self._trainer.should_continue_training()

    def is_mixed_precision(self) -> bool:
        return "16" in self._trainer.config.training.mixed_precision_param

    def private(self) -> dict[str, Any]:
        return {"random": random_state()}
