"""The built-in trainer's adapter for the rank runtime's snapshots: DeepSpeed's own save, without a disk."""

import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import cache, cached_property
from pathlib import PurePath
from typing import Any

from deepspeed.runtime.checkpoint_engine.torch_checkpoint_engine import TorchCheckpointEngine

from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.checkpoints.manifest import Manifest
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import encode_manifest
from ciuic.trainer.checkpointing.memory.zero3 import PartitionedState
from ciuic.trainer.runtime.distributed import Ranks
from ciuic_hook.shared.progress import ProgressRecord
from ciuic_hook.shared.snapshots.capture import on_its_own, replaced
from ciuic_hook.shared.snapshots.schedule import Boundary, Risks
from ciuic_hook.shared.snapshots.writer import SnapshotWriter, State
from ciuic_hook.shared.training.retry import Retry


class _Collector(TorchCheckpointEngine):  # type: ignore[misc]
    """Receives what DeepSpeed would write, by file name."""

    def __init__(self) -> None:
        super().__init__()
        self.files: dict[str, Any] = {}

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Nothing: there is no directory."""

    def preserves_storage_sharing(self) -> bool:
        return False

    def save(self, state_dict: Any, path: str) -> None:
        self.files[PurePath(path).name] = state_dict


def _remember_structure(engine: Any) -> None:
    """At each save DeepSpeed walks the whole model several times, for lists that never change."""
    methods = ["_get_buffer_names", "_get_shared_params", "_get_zero_param_shapes"]
    if all(parameter.requires_grad for parameter in engine.module.parameters()):  # else it would keep copies
        methods.append("_get_zero_frozen_param_attributes")
    for name in methods:
        setattr(engine, name, cache(getattr(engine, name)))
    if groups := getattr(engine.optimizer, "_zero3_partition_group_metadata", None):
        engine.optimizer._zero3_partition_group_metadata = cache(groups)  # noqa: SLF001


class EngineSnapshots(SnapshotWriter):
    """Writes this rank's snapshots of a DeepSpeed engine to the agent's memory. Every rank must call `take`."""

    _client_type = SnapshotClient

    def __init__(
        self, wanted: Checkpoint, engine: Any, ranks: Ranks, page: ProgressRecord, *, resumed: str = ""
    ) -> None:
        interval = wanted.memory_interval_steps if wanted.memory else None
        super().__init__(ranks.rank, ranks.device, page, interval=interval, resumed=resumed)
        self._engine = engine
        self._saved_step, self._risks = 0, Risks(Retry.from_environment())
        _remember_structure(engine)

    def before_step(self, step: int, boundary: Boundary, saved_step: int) -> None:
        """`boundary`: what follows the step. `saved_step`: of this generation's last complete save, or 0."""
        if saved_step > self._saved_step:
            self._saved_step = saved_step
            self._risks.saved()
            self.pace.saved(step - 1 - saved_step)
        self.pace.demanded |= self._risks.follow(step, boundary)

    def take(self, manifest: Manifest, own_files: Callable[[], Mapping[str, Any]], *, sound: bool) -> None:
        """Every rank must call it. Weights that are not `sound` are left out, so that the snapshot never counts."""
        started = time.perf_counter()
        name = checkpoint_name(manifest.step, manifest.attempt, manifest.generation)

        def collect() -> State:
            # A forward pass may change buffers.
            buffers = (buffer for owner in self._buffer_owners for buffer in owner.buffers(recurse=False))
            return State(encode_manifest(manifest), {**self._engine_files(name), **own_files()}, (), buffers)

        self.store(name, collect if sound else None, started=started)

    @cached_property
    def _buffer_owners(self) -> list[Any]:
        return [module for module in self._engine.module.modules() if list(module.buffers(recurse=False))]

    @cached_property
    def _partitioned(self) -> PartitionedState | None:
        return PartitionedState(self._engine) if self._engine.zero_optimization_stage() == 3 else None

    def _engine_files(self, name: str) -> dict[str, Any]:
        engine, collector = self._engine, _Collector()
        partitioned = self._partitioned.installed() if self._partitioned else nullcontext()
        with on_its_own(engine), replaced(engine, checkpoint_engine=collector), partitioned:
            engine.save_checkpoint("memory", tag=name, save_latest=False)
        return collector.files
