"""Runs in the workers of snapshots.py: times the trainer's snapshots and restores, or puts a peer's in their place.

Each generation restores, takes a number of snapshots, appends its figures to FOLDER/rank-N.jsonl and waits to be killed.
"""

import json
import mmap
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
from deepspeed.runtime.checkpoint_engine.torch_checkpoint_engine import TorchCheckpointEngine

from ciuic.trainer.checkpointing import resume
from ciuic.trainer.checkpointing.manager import Checkpoints
from ciuic.trainer.checkpointing.memory.reader import detach_optimizer
from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots
from ciuic.trainer.loop import TrainingLoop
from ciuic.trainer.reshape.partitions import inner_optimizer
from ciuic_hook.shared.snapshots import writer

MOMENTS = ("exp_avg", "exp_avg_sq")


def timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def masters(engine: Any) -> list[torch.Tensor]:
    if engine.zero_optimization_stage() == 3:
        return list(engine.optimizer.fp32_partitioned_groups_flat)
    return [master for group in inner_optimizer(engine).param_groups for master in group["params"]]


def state_of(engine: Any) -> dict[str, torch.Tensor]:
    """The tensors of a checkpoint: the weights, and this rank's master weights and Adam's moments."""
    whole = engine.zero_optimization_stage() < 3  # else the weights are restored from the master weights
    state = dict(engine.module.state_dict() if whole else engine.module.named_buffers())
    for index, master in enumerate(masters(engine)):
        state[f"master.{index}"] = master.detach()
        state |= {f"{name}.{index}": inner_optimizer(engine).state[master][name] for name in MOMENTS}
    return state


def digest(engine: Any) -> int:
    """Of a sample of every tensor: a restore that brings nothing back must not count as fast."""
    samples = (
        tensor.flatten()[::997].clone(memory_format=torch.contiguous_format)
        for tensor in state_of(engine).values()
    )
    return sum(int(sample.view(torch.uint8).sum()) for sample in samples)


def plain_copy(size: int) -> dict[str, float]:
    """Seconds for one contiguous copy of this many bytes, with the threads that the trainer has."""
    source, target = torch.ones(size // 4), torch.ones(size // 4)
    return {
        "touched_s": median(timed(lambda: target.copy_(source)) for _ in range(5)),
        "fresh_s": median(_into_fresh(source) for _ in range(3)),
    }


def stock_save(engine: Any) -> float:
    """Seconds for DeepSpeed's own save into shared memory, without what the trainer caches for it."""
    for owner in (engine, engine.optimizer):
        for name in [name for name, value in vars(owner).items() if hasattr(value, "cache_info")]:
            delattr(owner, name)
    engine.checkpoint_engine = TorchCheckpointEngine()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        return median(timed(lambda: engine.save_checkpoint(folder)) for _ in range(7))


def fresh_like(tensor: torch.Tensor) -> torch.Tensor:
    """Untouched memory in huge pages, as our restore takes it: small pages would slow the others down."""
    memory = mmap.mmap(-1, tensor.nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=tensor.dtype).view(tensor.shape)


def _into_fresh(source: torch.Tensor) -> float:
    target = fresh_like(source)  # freed outside the timing
    return timed(lambda: target.copy_(source))


class Distributed:
    """torch's asynchronous distributed checkpoint, with a staging buffer that is reused."""

    def __init__(self, engine: Any, folder: Path) -> None:
        import torch.distributed.checkpoint as dcp

        self.dcp, self.engine, self.path = dcp, engine, folder / "state"
        self.writer = dcp.FileSystemWriter(self.path, sync_files=False)
        options = dcp.staging.StagingOptions(
            use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
        )  # fmt: skip
        self.stager = dcp.staging.DefaultStager(options)
        self.future: Any = None

    def save(self, _step: int) -> None:
        self.future = self.dcp.async_save(
            state_of(self.engine), storage_writer=self.writer, async_stager=self.stager, no_dist=True
        )

    def finish(self) -> None:
        if self.future is not None:
            self.future.result()

    def restore(self) -> None:
        for master in masters(self.engine):
            moments = {name: fresh_like(master) for name in MOMENTS}
            inner_optimizer(self.engine).state[master] = {"step": torch.tensor(1.0), **moments}
        self.dcp.load(state_of(self.engine), checkpoint_id=self.path, no_dist=True)


class _PlainCalls(TorchCheckpointEngine):
    """DLRover replaces torch.save and torch.load by functions without the options that DeepSpeed now passes."""

    def save(self, state_dict: Any, path: str) -> None:
        torch.save(state_dict, path)

    def load(self, path: str, map_location: Any = None) -> Any:
        return torch.load(path, map_location=map_location)


class Flash:
    """DLRover's flash checkpoint for DeepSpeed. Its saver runs in a process that outlives the workers."""

    def __init__(self, engine: Any, folder: Path) -> None:
        os.environ |= {"ROLE_NAME": "dlrover-trainer", "TORCHELASTIC_RUN_ID": folder.parent.name}
        from dlrover.trainer.torch.flash_checkpoint.deepspeed import DeepSpeedCheckpointer, StorageType

        self.engine, self.path, self.memory = engine, folder / "state", StorageType.MEMORY
        engine.checkpoint_engine = _PlainCalls()
        self.checkpointer = DeepSpeedCheckpointer(engine, str(self.path))
        (self.path / "restored").mkdir(parents=True, exist_ok=True)
        for name in ("mp_rank_00_model_states.pt", "zero_pp_rank_0_mp_rank_00_optim_states.pt"):
            (self.path / "restored" / name).touch()  # DeepSpeed lists the files before it asks for them

    def save(self, step: int) -> None:
        self.checkpointer.save_checkpoint(str(self.path), step, storage_type=self.memory)

    def finish(self) -> None:
        """Its save is complete when it returns."""

    def restore(self) -> None:
        self.checkpointer.load_checkpoint(str(self.path), tag="restored")
        detach_optimizer(
            inner_optimizer(self.engine)
        )  # as ours: on a CPU, Adam would go on inside the shared memory


PEERS = {"torch": Distributed, "dlrover": Flash}


class Probe:
    """One worker's figures."""

    def __init__(self, folder: Path, saves: int) -> None:
        self.folder, self.saves = folder, saves
        self.spent: Counter[str] = Counter()
        self.marks: list[float] = []  # the stall so far, at the start of each snapshot
        self.cpu_marks: list[float] = []
        self.restored = self.saved = 0  # digests
        self.peer: Distributed | Flash | None = None

    @cached_property
    def path(self) -> Path:
        return self.folder / f"rank-{os.environ['RANK']}.jsonl"

    def time(self, owner: Any, name: str, figure: str) -> None:
        """Add the time of every call to this figure."""
        plain = getattr(owner, name)

        def wrapper(*arguments: Any, **options: Any) -> Any:
            started, cpu = time.perf_counter(), time.process_time()
            try:
                return plain(*arguments, **options)
            finally:
                self.spent[figure] += time.perf_counter() - started
                self.spent[f"{figure} cpu"] += time.process_time() - cpu

        setattr(owner, name, wrapper)

    def watch(self) -> None:
        """Keep the digests and the stalls, outside what is timed."""
        load, snapshot = Checkpoints.load, TrainingLoop.snapshot

        def loaded(checkpoints: Checkpoints, engine: Any, *arguments: Any) -> Any:
            progress = load(checkpoints, engine, *arguments)
            self.restored = digest(engine) if self.path.exists() else 0
            return progress

        def taken(training: TrainingLoop, *arguments: Any, **options: Any) -> None:
            if self.peer is not None:
                self.peer.finish()
            self.marks.append(self.spent["stall"])
            self.cpu_marks.append(self.spent["stall cpu"])
            if len(self.marks) > self.saves:
                self.report(training.engine)
            self.saved = digest(training.engine)
            snapshot(training, *arguments, **options)

        Checkpoints.load, TrainingLoop.snapshot = loaded, taken

    def report(self, engine: Any) -> None:
        size = sum(tensor.nbytes for tensor in state_of(engine).values())
        figures = {
            "size": size,
            "threads": torch.get_num_threads(),
            "stalls": [after - before for before, after in pairwise(self.marks)],
            "cpu": [after - before for before, after in pairwise(self.cpu_marks)],
            "restore_s": self.spent["restore"],
            "restored": self.restored,
            "saved": self.saved,
            **plain_copy(size),
        }
        if engine.zero_optimization_stage() == 3:
            figures |= {"tensors": len(list(engine.module.parameters())), "stock_s": stock_save(engine)}
        with self.path.open("a") as file:
            file.write(json.dumps(figures) + "\n")
        while True:
            signal.pause()


def _replace_by(peer: type[Distributed | Flash], probe: Probe, interval: int) -> None:
    steps = iter(range(1, sys.maxsize))
    plain = Checkpoints.load

    def load(checkpoints: Checkpoints, engine: Any, *arguments: Any) -> Any:
        progress = plain(checkpoints, engine, *arguments)
        probe.peer = peer(engine, probe.folder)
        if probe.path.exists():
            probe.spent["restore"] = timed(probe.peer.restore)
        return progress

    Checkpoints.load = load
    EngineSnapshots.due = lambda *_: next(steps) % interval == 0
    TrainingLoop.snapshot = lambda _, progress, **__: probe.peer.save(progress.step)


def install(way: str, folder: str, saves: int, interval: int) -> None:
    probe = Probe(Path(folder), saves)
    if way in PEERS:
        _replace_by(PEERS[way], probe, interval)
    else:
        writer.has_free_core, writer._BUFFERS_WAIT_S = lambda _: False, 60  # blocking, like the peers
        probe.time(
            EngineSnapshots, "before_update", "stall"
        )  # waits for the copy, the checksums and the replica
        probe.time(resume, "find_snapshot", "restore")
        probe.time(Checkpoints, "layout", "restore")
        probe.time(Checkpoints, "load", "restore")
    probe.time(TrainingLoop, "snapshot", "stall")
    probe.watch()
