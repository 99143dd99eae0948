"""Puts the parts of a run together, in the order that wastes the least time before the first step."""

import os
import time
import zlib
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ciuic.config import RunConfig
from ciuic.config.schedule import course_of
from ciuic.formats.data.staged import VARIABLE
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.integrity import Report
from ciuic.states import Phase
from ciuic.trainer.batch.control import BatchControl, remember_oom, too_large_before
from ciuic.trainer.batch.measure import Gauge, gauge_of
from ciuic.trainer.batch.reduced import reduced_size
from ciuic.trainer.checkpointing.check import ResumeCheck
from ciuic.trainer.checkpointing.interval import SaveSchedule, failures_so_far
from ciuic.trainer.checkpointing.manager import Checkpoints, Kept
from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots
from ciuic.trainer.checkpointing.resume import ResumePoint, agree_on_resume, tell_changes
from ciuic.trainer.data.batches import Batches
from ciuic.trainer.data.corpora import Reader, is_packed, open_split, order_of
from ciuic.trainer.engine import build_engine, deepspeed_config
from ciuic.trainer.evaluate import Evaluation
from ciuic.trainer.integrity.cross_check import CrossCheck
from ciuic.trainer.integrity.replay import Replay
from ciuic.trainer.live_settings import HotSettings
from ciuic.trainer.loop import TrainingLoop
from ciuic.trainer.metrics import Metrics
from ciuic.trainer.modeling.build import architecture, build_model, started_architecture
from ciuic.trainer.modeling.hf_weights import Published, failing_together
from ciuic.trainer.modeling.moe_balance import Routers
from ciuic.trainer.modeling.precision import check_precision, in_precision
from ciuic.trainer.modeling.pretrained import load_weights, record_start, start_settings
from ciuic.trainer.modeling.sparse_indexer import Indexers
from ciuic.trainer.modeling.tuning import check_levers, compiled, thrifty
from ciuic.trainer.modeling.varlen import use_varlen
from ciuic.trainer.modeling.zero3_init import shard
from ciuic.trainer.optim.grad_clip import UpdateMonitor
from ciuic.trainer.optim.lr_schedule import Rates
from ciuic.trainer.optim.param_groups import groups_of
from ciuic.trainer.optim.step_guard import Guard
from ciuic.trainer.profiling.capture import Profiler
from ciuic.trainer.runtime.control import Orders
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.progress import Progress
from ciuic.trainer.runtime.worker import Worker
from ciuic.trainer.trackers.dispatcher import Tracking
from ciuic_hook.shared.progress import ProgressRecord
from ciuic_progress import StopFlag


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What a rank can find out by itself, before it meets the others."""

    config: RunConfig
    reader: Reader
    held_out: Reader | None
    shape: Any
    settings: dict[str, Any]


def plan(config: RunConfig, run: RunDir, *, ranks: int) -> Plan:
    """Check everything that needs no other rank, so that a bad configuration ends each rank in the same way.

    Raises:
        ConfigError: the run cannot work like this.
    """
    check_precision(config.precision)
    length = config.batch.sequence_length
    stage = Path(os.environ[VARIABLE]) if os.environ.get(VARIABLE) else None
    reader = open_split(config, "train", stage)
    started = start_settings(run, config.model)
    evaluated = config.data.evaluate_interval_steps > 0
    return Plan(
        config=config,
        reader=reader,
        held_out=open_split(config, "validation", stage) if evaluated else None,
        shape=architecture(config.model, vocab_size=reader.vocab_size, sequence_length=length)
        if started is None
        else started_architecture(
            started, config.model, vocab_size=reader.vocab_size, sequence_length=length
        ),
        settings=deepspeed_config(config, ranks=ranks),
    )


def assemble(
    given: Plan, worker: Worker, ranks: Ranks, page: ProgressRecord, stop: StopFlag
) -> tuple[TrainingLoop, Progress]:
    """Everything ready for the first step, at the place where this generation resumes."""
    config, reader = given.config, given.reader
    worker, point = agree_on_resume(config, worker, ranks, page)
    tell_changes(worker, point, config)
    windows = tuple(sorted({*worker.skip_windows, *point.skip_windows}))
    sampler = order_of(config, reader, windows)
    page.mark(step=point.progress.step, phase=Phase.START, micro_step=1)
    checkpoints = Checkpoints(config, worker, ranks, page)
    model = in_precision(
        thrifty(_network(given, worker, ranks, point, page), config.memory), config.precision
    )
    model = compiled(model, wanted=config.model.compile_layers)
    layout = checkpoints.layout(point)
    guard = Guard(config.numerics)
    watch = UpdateMonitor(limit=guard.norm_limit)
    engine = build_engine(config, given.settings, model, layout, watch)
    groups = groups_of(engine.module, config.model.layers, layout)
    if is_packed(reader):
        use_varlen(engine.module, engine.device)
    check_levers(engine, config, packed=is_packed(reader))
    rates = Rates(course_of(config), groups)
    control = batch_control(config, worker, ranks, page)
    reports: list[Report] = []
    check = CrossCheck(config, engine, ranks, reports.append, step=point.progress.step)
    replays = config.numerics.replay and config.numerics.on_nan != "stop"
    resume = ResumeCheck(config, worker, ranks, engine, zlib.crc32(reader.kept[0]))
    kept: dict[str, Kept] = {"rates": rates, "guard": guard, "batch": control, "cross_check": check}
    checkpoints.attach(engine, kept, skip_windows=windows, check=resume)
    progress = checkpoints.load(engine, point, groups)
    control.respect(
        ranks.from_leader(
            too_large_before(worker.run, length=config.batch.sequence_length) if worker.leads else 0
        )
    )
    orders = Orders(page)
    profiler = Profiler(config.profile, worker, page, engine.module, ranks.size)
    training = TrainingLoop(
        config=config,
        ranks=ranks,
        engine=engine,
        batches=Batches(reader, sampler, rank=ranks.rank, device=ranks.device),
        control=control,
        rates=rates,
        guard=guard,
        routers=Routers(engine.module, config.model, ranks.device),
        indexers=Indexers(engine.module, config.model),
        watch=watch,
        evaluation=Evaluation(config, given.held_out, ranks) if given.held_out else None,
        checkpoints=checkpoints,
        cadence=_cadence(config, worker, point),
        metrics=_metrics(config, worker, page, reports, resumed_at=progress.step),
        page=page,
        stop=stop,
        orders=orders,
        hot=HotSettings(
            config=config,
            ranks=ranks,
            engine=engine,
            watch=watch,
            control=control,
            orders=orders,
            profiler=profiler,
        ),
        profiler=profiler,
        replay=Replay(config, engine, ranks, reports.append) if replays else None,
        cross_check=check,
        snapshots=EngineSnapshots(
            config.checkpoint, engine, ranks, page, resumed=point.checkpoint if point.snapshot else ""
        ),
    )
    training.metrics.on_line = resume.repeated
    return training, progress


def _metrics(
    config: RunConfig, worker: Worker, page: ProgressRecord, reports: list[Report], *, resumed_at: int
) -> Metrics:
    return Metrics(
        worker.run,
        attempt=worker.attempt,
        generation=worker.generation,
        active=worker.leads,
        device=page.device,
        tracking=_tracking(config, worker, resumed_at=resumed_at),
        reports=reports,
        epoch_tokens=config.run.epoch_samples * config.batch.sequence_length,
    )


def _cadence(config: RunConfig, worker: Worker, point: ResumePoint) -> SaveSchedule:
    failures = failures_so_far(worker.run) if worker.leads else None
    cadence = SaveSchedule(config.checkpoint, failures, clock=time.monotonic)
    if point.snapshot:
        cadence.resume(point.snapshot.manifest.facts, saved_step=point.saved_step)
    return cadence


def _tracking(config: RunConfig, worker: Worker, *, resumed_at: int) -> Tracking | None:
    """Who else is told of each step; rank 0 alone tells."""
    if not worker.leads:
        return None
    return Tracking(
        worker.run,
        config.trackers,
        attempt=worker.attempt,
        generation=worker.generation,
        resumed_at=resumed_at,
    )


def _network(
    given: Plan, worker: Worker, ranks: Ranks, point: ResumePoint, page: ProgressRecord
) -> torch.nn.Module:
    """The network: new, or at the first start of a run that asks for it with Hugging Face weights."""
    wanted = given.config.model
    if worker.leads and not point.checkpoint and (wanted.init_from or wanted.hf_config):
        record_start(worker.run, wanted, given.config.data)
    begins = bool(wanted.init_from) and not point.checkpoint
    divided = given.settings["zero_optimization"]["stage"] == 3
    built = partial(page.enter, Phase.START)
    if begins and wanted.family == "deepseek_v4":  # published under other names, which transformers knows
        with failing_together(ranks):
            model = load_weights(Path(wanted.init_from), given.shape)
        if divided:
            shard(model, given.settings, built)
        return model
    return build_model(
        given.shape,
        seed=given.config.run.seed,
        divided=given.settings if divided else None,
        # A changed network may have weights that the checkpoint knows nothing of.
        filled=not point.checkpoint or given.config.checkpoint.model_change == "allow",
        published=Published(Path(wanted.init_from), ranks) if begins else None,
        built=built,
    )


def batch_control(config: RunConfig, worker: Worker, ranks: Ranks, page: ProgressRecord) -> BatchControl:
    """Who cuts the steps of this run."""
    batch = config.batch
    gauge = gauge_of(batch, page, ranks.device, leads=worker.leads) if batch.adaptive != "off" else Gauge()
    remember = partial(remember_oom, worker, length=batch.sequence_length)
    return BatchControl(batch, ranks, gauge, remember, reduced_size(config, ranks.size))
