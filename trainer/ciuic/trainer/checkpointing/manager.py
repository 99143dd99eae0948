"""Saves and loads checkpoints. The manifest is written last, so an incomplete checkpoint is never used.

The loop stands still while the state is copied into host memory. A thread writes the copy, agrees with those of the
other ranks through a channel of their own, and rank 0's publishes. The loop learns of the end at a step boundary.
"""

import logging
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol

import torch

from ciuic import config as configuration
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.manifest import Manifest, Shard, remove
from ciuic.formats.checkpoints.retention import rule_of
from ciuic.formats.layout import checkpoint_name
from ciuic.states import Phase
from ciuic.system import files
from ciuic.trainer.checkpointing.check import ResumeCheck
from ciuic.trainer.checkpointing.commit import FencedError, Place, prune, publish
from ciuic.trainer.checkpointing.jumps import Jumps
from ciuic.trainer.checkpointing.memory.reader import SnapshotFiles, detaching_optimizer, opened
from ciuic.trainer.checkpointing.provenance import CONFIG_NAME, code_version, config_digest
from ciuic.trainer.checkpointing.resume import ResumePoint
from ciuic.trainer.checkpointing.rng import fresh_random_state
from ciuic.trainer.checkpointing.writer import ShardWriter
from ciuic.trainer.engine import restore_clipping
from ciuic.trainer.modeling.build import fingerprint
from ciuic.trainer.optim.param_groups import Group, Layout, follow_config
from ciuic.trainer.reshape.partitions import form
from ciuic.trainer.reshape.reshard import SourceLayout, carry_into
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import RefusedError, SaveError
from ciuic.trainer.runtime.progress import Progress
from ciuic.trainer.runtime.timeouts import write_timeout_s
from ciuic.trainer.runtime.worker import Worker
from ciuic.trainer.step import StepRequests
from ciuic_hook.shared.background import Background
from ciuic_hook.shared.progress import ProgressRecord
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.training.global_generators import random_state, set_random_state

log = logging.getLogger(__name__)

_LOOK_S = 0.2  # between two polls of a writer that is waited for


class Kept(Protocol):
    """A part of the loop with a state of its own, which must go on where it was."""

    def state(self) -> dict[str, Any]:
        """What a checkpoint must keep: the same on all ranks."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from there. Empty: the checkpoint is older than this state."""


@dataclass(frozen=True, kw_only=True)
class Saved:
    """What became of a save, the same on every rank. `error` "" when it counts; `fenced`: we are a zombie."""

    name: str
    error: str = ""
    fenced: bool = False
    told: str = ""


class Checkpoints:
    """Saves this generation's checkpoints and loads its resume point. At most one save is in flight."""

    def __init__(self, config: RunConfig, worker: Worker, ranks: Ranks, page: ProgressRecord) -> None:
        self._config = config
        self._wanted = config.checkpoint
        self._worker = worker
        self._ranks = ranks
        self._page = page
        self._phase = Phase.LOAD
        self._step = 0
        self._pieces = 0
        self._writer = ShardWriter(ranks.device, self._moved, copies=config.checkpoint.background)
        self._layout = Layout.BY_LAYER
        self._kept: Mapping[str, Kept] = {}
        self._skip_windows: tuple[tuple[int, int], ...] = ()
        self._job: Background[Saved] | None = None
        self.saved_step = self._saving_step = 0  # of this generation's last complete save, and its last one
        self._stuck_told = False
        self._verified: int | None = None
        self.jumps = Jumps(worker) if worker.leads and config.monitor.on_loss_spike != "ignore" else None
        self._check: ResumeCheck | None = None
        self._constant: dict[str, Any] = {}  # of a rank's own state
        self._loaded: dict[str, Any] = {}  # a rank's own state at the resume point, until it is restored

    def attach(
        self,
        engine: Any,
        kept: Mapping[str, Kept],
        *,
        skip_windows: tuple[tuple[int, int], ...] = (),
        check: ResumeCheck | None = None,
    ) -> None:
        """Make the engine write and read through our shard writer; `kept` is saved and restored beside it."""
        engine.checkpoint_engine = self._writer
        # DeepSpeed copies scripts beside the checkpoints there, in the middle of its save and outside our errors.
        engine._copy_recovery_script = lambda _path: None  # noqa: SLF001
        # Two collectives in each snapshot, for a name that all ranks derive from the same step.
        engine.checkpoint_tag_validation_enabled = lambda: False
        self._kept, self._check = kept, check
        self._skip_windows = skip_windows
        self._writer.place = Place(self._worker.run.checkpoints)

    def layout(self, point: ResumePoint) -> Layout:
        """The groups with which the engine must be built: under AdamW those of the resume point's checkpoint."""
        if self._config.optimizer.name == "muon":
            self._layout = Layout.BY_MATRIX
        elif point.checkpoint and _layout_of(self._own(point)) is Layout.BY_DECAY:
            self._layout = Layout.BY_DECAY
            log.warning("%s knows no rates by layer: every layer takes the last one's", point.checkpoint)
        return self._layout

    # --- saving

    def wishes(self) -> StepRequests:
        """What this rank has to tell of its save at the coming step."""
        return StepRequests(
            saving=self._job is not None and not self._job.done(),
            stuck=self._writer.standstill_s > self._patience_s(),
        )

    def poll(self, agreed: StepRequests) -> None:
        """Learn what has become of the save in flight, as soon as that is the same on all ranks.

        Raises:
            SaveError: on all ranks, when it failed and the policy is to stop.
            RefusedError: on all ranks, when a later generation has taken over.
        """
        if agreed.stuck and not self._stuck_told:
            self._stuck()
        if self._job is not None and not agreed.saving:
            self._settle(must=False)

    def save(
        self,
        engine: Any,
        progress: Progress,
        agreed: StepRequests,
        *,
        loss: float,
        val_loss: float | None,
        must: bool,
    ) -> bool:
        """Save this step. Every rank must call it. False: left out, because the one before is still being written.

        With `must` it is on disk when this returns, and an error is raised whatever the policy.

        Raises:
            SaveError, RefusedError: see `poll`; of this save or of the one before.
        """
        started = time.perf_counter()
        self._phase, self._step = Phase.SAVE, progress.step
        name = checkpoint_name(progress.step, self._worker.attempt, self._worker.generation)
        if self._job is not None:
            if agreed.saving and not must and not agreed.save and self._wanted.while_saving == "skip":
                log.warning("%s is skipped: the previous checkpoint is still being written", name)
                return False
            self._wait()
            self._settle(must=False)
        self._moved()
        self._take_over(engine, progress, name)
        log.info("%s: training was blocked for %.2f s", name, time.perf_counter() - started)
        content = self.manifest(progress, loss=loss, val_loss=val_loss)
        # Retention keeps what a resume from this checkpoint would roll back to after a failed cross-check.
        self._verified = (
            self._kept["cross_check"].state().get("verified") if "cross_check" in self._kept else None
        )
        self._job, self._saving_step = Background(partial(self._write, name, content)), progress.step
        if must or not self._wanted.background:
            self._wait()
            self._settle(must=must)
        return True

    def drain(self) -> None:
        """Before an agreed end by an error: give the save in flight the time that it needs; it may be the last good one."""
        if self._job is None or self._ranks.beside_hangs:
            return
        try:
            self._wait()
            self._settle(must=False)
        except StuckWriteError:  # the others wait for us: this process must end
            raise
        except Exception as error:  # without its traceback, which would be taken for the cause
            log.warning("the save in flight failed: %s", error)

    def _take_over(self, engine: Any, progress: Progress, name: str) -> None:
        """Everything of this rank, copied where it must be."""
        root = self._worker.run.checkpoints
        self._writer.start(root / name)
        engine.save_checkpoint(str(root), tag=name, save_latest=False)
        for file, state in self.own_files(engine, progress).items():
            self._writer.save(state, str(root / name / file))

    def own_files(self, engine: Any, progress: Progress) -> dict[str, Any]:
        """The files that this rank adds to DeepSpeed's, by name."""
        own: dict[str, Any] = {own_file(self._ranks.rank): self._own_state(engine, progress)}
        return own | ({CONFIG_NAME: self._recipe} if self._worker.leads else {})

    @cached_property
    def _recipe(self) -> bytes:
        return configuration.dump(self._config).encode()

    @cached_property
    def _digest(self) -> str:
        return config_digest(self._config)

    def _own_state(self, engine: Any, progress: Progress) -> dict[str, Any]:
        """What each rank must keep for itself: DeepSpeed's client state gives every rank that of rank 0."""
        self._constant = self._constant or {
            "parameters": fingerprint(engine.module),
            "form": form(engine),
            "dtype": self._config.precision.dtype,
            "architecture": engine.module.config.to_dict(),
        }
        state = {
            "progress": asdict(progress),
            "random": random_state(),
            **self._constant,
            "groups": self._layout.value,
            "kept": {name: part.state() for name, part in self._kept.items()},
        }
        return state | {"fingerprint": self._check.record(state) if self._check else {}}

    def manifest(self, progress: Progress, *, loss: float, val_loss: float | None) -> Manifest:
        """The manifest of this step, without its shards."""
        return Manifest(
            run=self._worker.run.run_id,
            step=progress.step,
            attempt=self._worker.attempt,
            generation=self._worker.generation,
            world_size=self._ranks.size,
            tokens=progress.tokens,
            position=progress.position,
            shards=(),
            config_digest=self._digest,
            code=code_version() if self._worker.leads else "",
            skip_windows=self._skip_windows,
            val_loss=val_loss if val_loss is not None and math.isfinite(val_loss) else None,
            facts={"loss": loss if math.isfinite(loss) else None, "torch": torch.__version__},
        )

    def _write(self, name: str, content: Manifest) -> Saved:
        """In the thread of every rank: write, agree, publish. The answer is rank 0's."""
        started = time.perf_counter()
        found = self._ranks.beside.to_leader(self._writer.write())
        saved = None
        if self._worker.leads:
            errors = [f"rank {rank}: {error}" for rank, (_, error) in enumerate(found) if error]
            shards = [shard for shards, _ in found for shard in shards]
            saved = self._given_up(name, errors) if errors else self._publish(name, content, shards, started)
        answer: Saved = self._ranks.beside.from_leader(saved)
        return answer

    def _given_up(self, name: str, errors: list[str]) -> Saved:
        try:
            remove(self._worker.run.checkpoints / name)
        except OSError as error:
            log.warning("what was written of %s could not be removed: %s", name, error)
        return Saved(name=name, error=f"{name} could not be written; {'; '.join(errors[:8])}")

    def _publish(self, name: str, content: Manifest, shards: list[Shard], started: float) -> Saved:
        """Rank 0: the manifest, then room for the next save."""
        run = self._worker.run
        whole = replace(content, shards=tuple(shards), saved_at=time.time())
        try:
            publish(run, whole)
        except FencedError as error:
            return Saved(name=name, error=str(error), fenced=True)
        except OSError as error:
            return self._given_up(name, [f"manifest: {error}"])
        keep = replace(
            rule_of(self._wanted),
            verified=self._verified,
            before_jump=self.jumps.last_good if self.jumps else None,
        )
        if problem := prune(run, keep, at=(self._worker.attempt, self._worker.generation)):
            log.warning("old checkpoints could not be removed: %s", problem)
        seconds = time.perf_counter() - started
        return Saved(name=name, told=f"{whole.size / 1e6:.1f} MB in {seconds:.2f} s")

    def _wait(self) -> None:
        """Until the save in flight is through, showing that its writing moves.

        Raises:
            SaveError: on this rank alone, which names it as the cause: its writing stands still.
        """
        assert self._job is not None
        self._phase = Phase.SAVE
        while not self._job.wait(_LOOK_S):
            if self._writer.standstill_s > self._patience_s(waiting=True):
                raise StuckWriteError(self._standstill())
            self._moved()

    def _settle(self, *, must: bool) -> None:
        assert self._job is not None
        job, self._job = self._job, None
        saved = job.result()
        self._stuck_told = False
        if saved.fenced:
            raise RefusedError(saved.error)
        if self._worker.leads:
            self._page.report_save(saved.error)
        if not saved.error:
            self.saved_step = self._saving_step
            self._remember(saved.name)
            log.info("saved %s: %s", saved.name, saved.told)
            return
        if must or self._wanted.on_error == "stop":
            raise SaveError(saved.error)
        log.error("%s; training goes on ([checkpoint] on_error)", saved.error)

    def _stuck(self) -> None:
        """A rank's writing stands still, all know it. It may still come to its end, and then counts."""
        self._stuck_told = True
        mine = self._writer.standstill_s > self._patience_s()
        told = [text for text in self._ranks.gather(self._standstill() if mine else "") if text]
        error = "; ".join(told[:8]) or "a checkpoint's writing stood still for long"
        if self._wanted.on_error == "stop":
            self._ranks.beside_hangs = True
            raise SaveError(error)
        if self._worker.leads:
            self._page.report_save(error)
        log.error("%s; training goes on ([checkpoint] on_error)", error)

    def _standstill(self) -> str:
        return (
            f"rank {self._ranks.rank}: the file system does not answer: writing a checkpoint has stood still "
            f"for {self._writer.standstill_s:.0f} s"
        )

    def _patience_s(self, *, waiting: bool = False) -> float:
        """How long a write may stand still. `waiting`: training cannot go on without it."""
        longest_s = self._writer.longest_s if self.saved_step else None
        fatal = waiting or self._wanted.on_error == "stop"
        return write_timeout_s(self._config.monitor, longest_s, fatal=fatal)

    # --- loading

    def load(self, engine: Any, point: ResumePoint, groups: Sequence[Group]) -> Progress:
        """Bring engine and generators to the resume point; returns the progress there.

        Raises:
            ConfigError: the checkpoint is of another model, and [checkpoint] model_change refuses that.
            ReadError: on all ranks, when the checkpoint has another shape and does not hold what it should.
            ReadError, RefusedError: on all ranks, when the loaded weights are not the saved ones.
            RuntimeError: DeepSpeed could not load what the manifest promised.
        """
        self._phase, self._step = Phase.LOAD, point.progress.step
        self._moved()
        if not point.checkpoint:
            return point.progress
        own, self._loaded = self._own(point), {}
        with self._reading(point) as (directory, in_memory):
            before = SourceLayout(
                directory=directory,
                ranks=point.ranks,
                form=own.get("form", form(engine)),
                parameters=own["parameters"],
                layout=_layout_of(own),
                files=in_memory,
            )
            resized: list[str] = []
            dtype = self._config.precision.dtype  # DeepSpeed's file names and loss scaler depend on it
            if before.fits(engine, self._ranks.size) and own.get("dtype", dtype) == dtype:
                self._load_same(engine, before, groups)
            else:
                resized = self._carry_over(engine, before)
            rank, size = self._ranks.rank, self._ranks.size
            share = range(rank, point.ranks, size) if point.ranks != size else ()
            saves = [own, *(self._writer.load(str(directory / own_file(other))) for other in share)]
        if point.ranks == self._ranks.size:
            set_random_state(own["random"])
        else:
            fresh_random_state(
                self._ranks.device,
                seed=self._config.run.seed,
                step=point.progress.step,
                rank=self._ranks.rank,
            )
        for name, part in self._kept.items():
            part.restore(own.get("kept", {}).get(name, {}))
        if not point.snapshot:
            self._remember(point.checkpoint)
        progress = Progress(**own["progress"])
        if self._check:
            self._check.compare(point, saves, self._own_state(engine, progress), resized)
        return progress

    @contextmanager
    def _reading(self, point: ResumePoint) -> Iterator[tuple[Path, SnapshotFiles | None]]:
        """The directory that the writer loads the resume point from, and its files if they are in memory."""
        if point.snapshot is None:
            yield self._worker.run.checkpoints / point.checkpoint, None
            return
        with (
            opened(point.snapshot, self._ranks.rank, self._moved) as in_memory,
            replaced(self._writer, reader=in_memory.load),
        ):
            yield in_memory.directory, in_memory

    def _load_same(self, engine: Any, before: SourceLayout, groups: Sequence[Group]) -> None:
        """By DeepSpeed itself: the checkpoint has the engine's own shape."""
        name = before.directory.name
        with detaching_optimizer(engine) if before.files else nullcontext():
            path, _ = engine.load_checkpoint(str(before.directory.parent), tag=name)
        missing = self._ranks.gather(path is None)
        if any(missing):
            raise RuntimeError(f"{name}: DeepSpeed found nothing to load on ranks {missing}")
        restore_clipping(engine, self._config.optimizer.gradient_clipping)
        follow_config(engine, groups, self._config.optimizer)

    def _carry_over(self, engine: Any, before: SourceLayout) -> list[str]:
        """Parameter by parameter: written by other ranks, another ZeRO stage, or of another model. Returns the resized."""
        started = time.perf_counter()
        allowed = self._config.checkpoint.model_change == "allow"
        change = carry_into(engine, before, self._ranks, allowed=allowed, moved=self._moved)
        if self._worker.leads and not change.none:
            log.warning("%s is of another model: %s", before.directory.name, change.sentence())
            attempt = self._worker.run.attempt(self._worker.attempt)
            files.create_json(attempt.model_change(self._worker.generation), asdict(change))
        log.info(
            "%s resharded from %d ranks, %s, to %d, %s, in %.2f s",
            before.directory.name,
            before.ranks,
            before.form,
            self._ranks.size,
            form(engine),
            time.perf_counter() - started,
        )
        return list(change.resized)

    def _own(self, point: ResumePoint) -> dict[str, Any]:
        """What this rank kept for itself in the checkpoint of the resume point; rank 0's when there were others."""
        if not self._loaded:
            rank = self._ranks.rank if point.ranks == self._ranks.size else 0
            with self._reading(point) as (directory, _):
                self._loaded = self._writer.load(str(directory / own_file(rank)))
        return self._loaded

    def _remember(self, name: str) -> None:
        if self._writer.place is not None:
            self._writer.place.remember(self._worker.run.checkpoints / name)

    def _moved(self) -> None:
        """A piece more has passed: progress within a save or a load."""
        self._pieces += 1
        self._page.mark(step=self._step, phase=self._phase, micro_step=self._pieces)


class StuckWriteError(OSError):
    """This rank's file system does not answer. Raised by this rank alone: the others wait for it."""


def _layout_of(own: Mapping[str, Any]) -> Layout:
    """The optimizer's groups in a checkpoint with this state of a rank."""
    return Layout(own.get("groups", Layout.BY_DECAY))


def own_file(rank: int) -> str:
    """Name of the file with what belongs to one rank alone."""
    return f"rank-{rank:05d}.pt"
