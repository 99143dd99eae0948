"""One optimizer step: accumulate, agree, update or not. Division and token counts are ours, not DeepSpeed's."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch.profiler import record_function

from ciuic.states import Phase
from ciuic.trainer.batch.clock import Clock
from ciuic.trainer.data.batches import Window
from ciuic.trainer.data.packed import Packed
from ciuic.trainer.engine import gradient_norm, loss_scale
from ciuic.trainer.modeling.attention import separate_records
from ciuic.trainer.modeling.head import ChunkedHead, only_rows
from ciuic.trainer.modeling.moe_balance import Load, Routers
from ciuic.trainer.modeling.mtp import AheadDeepseekV3, take_ahead_loss
from ciuic.trainer.modeling.sparse_indexer import Indexers
from ciuic.trainer.modeling.varlen import segment_arguments
from ciuic.trainer.optim.grad_clip import UpdateMonitor, drop_gradient
from ciuic.trainer.optim.step_guard import Fault, FaultKind, where
from ciuic.trainer.profiling.summary import PART
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import NoMemoryError, NumericsError
from ciuic_hook.shared.measuring.stopwatch import stopwatch
from ciuic_hook.shared.progress import ProgressRecord

# torch's own type on a GPU; its allocator on a CPU raises a plain RuntimeError.
_NO_MEMORY = ("out of memory", "DefaultCPUAllocator: can't allocate memory")
_LOSSES = 4  # the tokens', the routers', of predicting further, the indexers'
_AT_MINIMUM = "loss scale already at minimum"  # what DeepSpeed's scaler says when it gives up


@dataclass(frozen=True)
class StepRequests:
    """What a rank wants or has to tell at a step; what one rank says holds for all.

    `stop`: save and leave. `save`: an order to save now. `due`: the rhythm of saves asks for one. `saving`: a save is
    still being written. `stuck`: and its writing does not move any more. `redo`: the caller can cut the window into
    smaller portions and try again, should a rank run out of memory. `news`: rank 0 has settings for all.
    `no_snapshot`: take none after this step. `snapshot_missed`: a part of the last one is missing.
    """

    stop: bool = False
    save: bool = False
    due: bool = False
    saving: bool = False
    stuck: bool = False
    redo: bool = False
    news: bool = False
    no_snapshot: bool = False
    snapshot_missed: bool = False


@dataclass(frozen=True, kw_only=True)
class Instruments:
    """What watches a step from inside. `before_update` runs between the passes and the update, and may add wishes.

    `verify` runs after it, if the loss is finite.
    """

    page: ProgressRecord
    watch: UpdateMonitor
    clock: Clock
    routers: Routers
    indexers: Indexers
    ahead_weight: float = 0.0
    before_update: Callable[[StepRequests], StepRequests] | None = None
    verify: Callable[["Instruments"], None] | None = None


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What all ranks know after a step. `loss` is the mean over the global batch's supervised tokens.

    `balance_loss` is the same of the routers' loss, `ahead_loss` that of predicting one token further, before its
    weight, `indexer_loss` that of the indexers. They are trained on and no part of `loss`; None: there is none.
    With a `fault` the weights are what they were, and `loss` or `grad_norm` need not be finite.
    `tokens` includes padding; `useful_tokens` (no padding) and `supervised_tokens` are None unless samples are packed.
    """

    loss: float
    grad_norm: float
    tokens: int
    agreed: StepRequests
    fault: Fault | None = None
    loss_scale: float = 1.0
    balance_loss: float | None = None
    ahead_loss: float | None = None
    indexer_loss: float | None = None
    load: Load | None = None
    useful_tokens: int | None = None
    supervised_tokens: int | None = None
    own_loss: float = 0.0  # the sum over this rank's samples


def summed_loss(engine: Any, batch: torch.Tensor | Packed) -> torch.Tensor:
    """Cross-entropy summed over the targets of (samples, length + 1) tokens or of packed samples, in float32.

    A network that predicts one token further keeps that loss aside while it trains.
    """
    module = engine.module
    predicts_ahead = isinstance(module, AheadDeepseekV3) and module.training
    if not isinstance(batch, Packed):
        ahead = {"ahead": batch[:, 2:]} if predicts_ahead else {}
        return _forward(engine, batch[:, 1:], input_ids=batch[:, :-1], **ahead)
    ahead = {"ahead": batch.ahead_labels, "ahead_rows": batch.ahead_rows} if predicts_ahead else {}
    segments = segment_arguments(module, batch, ahead=predicts_ahead)
    with separate_records(), only_rows(module.lm_head, batch.rows):
        return _forward(
            engine, batch.labels, input_ids=batch.inputs, position_ids=batch.positions, **ahead, **segments
        )


def _forward(engine: Any, labels: torch.Tensor, **inputs: Any) -> torch.Tensor:
    head = engine.module.lm_head
    if isinstance(head, ChunkedHead):
        with head.towards(labels):
            chunked: torch.Tensor = engine(**inputs, use_cache=False).logits
        return chunked
    logits = engine(**inputs, use_cache=False).logits
    with record_function(PART + "loss") if torch.autograd._profiler_enabled() else nullcontext():  # noqa: SLF001
        return torch.nn.functional.cross_entropy(
            logits.float().flatten(0, 1), labels.flatten(), reduction="sum"
        )


def take_step(
    engine: Any,
    window: Window,
    ranks: Ranks,
    instruments: Instruments,
    *,
    step: int,
    wishes: StepRequests,
) -> Outcome:
    """Train on one window; `step` steps have been done before it.

    The gradient is that of the mean over the supervised tokens of the window, however the ranks divide it: DeepSpeed
    averages over ranks, so each rank's sum is scaled by ranks / supervised tokens of all. The losses of routers and
    indexers are means over all tokens but padding.

    Raises:
        NoMemoryError: a rank ran out of memory. With `redo` wished and without collectives inside a pass (ZeRO 0 and 1) on
            all ranks, and it is as if the step had not begun; otherwise on that rank alone, whose process must end.
        NumericsError: on all ranks, when the last step broke the weights of one, or the loss scale cannot become
            smaller (then the weights are unchanged).
    """
    page, watch, routers = instruments.page, instruments.watch, instruments.routers
    page.mark(step=step, phase=Phase.FORWARD)  # who waits here has its data: the one that has not is behind
    tokens, useful, supervised, unsound = _agreed(ranks, page, *window.counts, not watch.sound)
    labels, packed = max(1.0, supervised), isinstance(window.micro_batches[0], Packed)
    refuse_broken_weights(ranks, watch, unsound)
    sums, short = [0.0] * _LOSSES, ""
    routers.forget()
    instruments.indexers.forget()
    try:
        sums = _accumulate(
            engine,
            window,
            ranks.device,
            instruments,
            step=step,
            weights=(ranks.size / labels, labels / useful),
        )
    except RuntimeError as error:
        short = _memory_error(error)
        if not short:
            raise
        if not wishes.redo or engine.zero_optimization_stage() > 1:
            raise NoMemoryError(short) from error
    page.mark(step=step, phase=Phase.OPTIMIZER)
    if instruments.before_update:
        wishes = instruments.before_update(wishes)
    summed, balance, ahead, indexed, shorts, *told = _agreed(
        ranks, page, *sums, bool(short), *astuple(wishes)
    )
    if shorts:
        _begin_again(engine, ranks, short)
    if instruments.verify and math.isfinite(summed):
        instruments.verify(instruments)
    scale = loss_scale(engine)
    try:
        fault = _update(engine, watch)
    except NumericsError as error:
        raise NumericsError(where(str(error), step, window.taken.start, window.taken.end)) from error
    if not math.isfinite(summed):
        text = f"the loss is not finite{_culprits(ranks, fine=math.isfinite(sums[0]))}"
        fault = Fault(kind=FaultKind.NOT_FINITE, text=text)
    return Outcome(
        loss=summed / labels,
        own_loss=sums[0],
        grad_norm=gradient_norm(engine),
        tokens=int(tokens),
        agreed=StepRequests(*(number > 0 for number in told)),
        fault=fault,
        loss_scale=scale,
        balance_loss=balance / useful if routers.have_loss else None,
        ahead_loss=ahead / labels if instruments.ahead_weight else None,
        indexer_loss=indexed / useful if instruments.indexers else None,
        load=routers.settle(applied=fault is None),
        useful_tokens=int(useful) if packed else None,
        supervised_tokens=int(supervised) if packed else None,
    )


def _memory_error(error: RuntimeError) -> str:
    """What the allocator said, "" when it was another error."""
    text = str(error)
    return text.splitlines()[0] if any(words in text for words in _NO_MEMORY) else ""


def _begin_again(engine: Any, ranks: Ranks, short: str) -> None:
    drop_gradient(engine)
    if ranks.device.type == "cuda":
        torch.cuda.empty_cache()
    told = ranks.gather(short)
    who = tuple(rank for rank, text in enumerate(told) if text)
    raise NoMemoryError(f"rank {who[0]}: {told[who[0]]}", who)


def _agreed(ranks: Ranks, page: ProgressRecord, *numbers: float) -> list[float]:
    """The sums over all ranks."""
    page.region("agree")
    found = ranks.sums(*numbers)
    page.region()
    return found


def _accumulate(
    engine: Any,
    window: Window,
    device: torch.device,
    instruments: Instruments,
    *,
    step: int,
    weights: tuple[float, float],
) -> list[float]:
    """The gradient of this rank's micro-batches. Returns the sums of the losses.

    `weights`: the factor on the whole loss, and a further one on the losses of routers and indexers.
    The sums are added up on the device, which nobody waits for between two passes: the host runs ahead until the sums
    are read, and tells by the page what it has asked for. A loss that is not finite makes the whole gradient so: DeepSpeed's own check then drops the update on all ranks and
    clears what was accumulated. No rank has to ask another before its backward pass.
    """
    page, clock, routers = instruments.page, instruments.clock, instruments.routers
    sums = torch.zeros(_LOSSES, dtype=torch.float64, device=device)
    own, (weight, auxiliary) = sums[0], weights
    for number, on_host in enumerate(window.micro_batches):
        page.mark(step=step, phase=Phase.FORWARD, micro_step=number)
        clock.mark()
        batch = on_host.to(device, non_blocking=True)
        packed = batch if isinstance(batch, Packed) else None
        stopwatch.count(stopwatch.sizes(batch.inputs if isinstance(batch, Packed) else batch[:, 1:]))
        with routers.watching(packed), instruments.indexers.watching():
            loss = summed_loss(engine, batch)
        balance, ahead = routers.balance_loss(len(batch)), take_ahead_loss(engine.module)
        indexed = instruments.indexers.loss(None if packed is None else packed.records)
        clock.mark()
        page.mark(step=step, phase=Phase.BACKWARD, micro_step=number)
        own.add_(loss.detach())
        if balance is not None:
            sums[1] += balance.detach()
            loss = loss + auxiliary * balance
        if ahead is not None:
            sums[2] += ahead.detach()
            loss = loss + instruments.ahead_weight * ahead
        if indexed is not None:
            sums[3] += indexed.detach()
            loss = loss + auxiliary * indexed
        value = loss.detach()
        factor = (value - value).add_(weight)  # NaN unless the loss is finite
        engine.backward(loss * factor, scale_wrt_gas=False)
        clock.mark()
    return [float(each) for each in sums.tolist()]


def _update(engine: Any, watch: UpdateMonitor) -> Fault | None:
    """Let DeepSpeed update the weights, or say why it did not. All ranks come to the same answer."""
    scale, watch.spike = loss_scale(engine), 0.0
    try:
        engine.step()
    except Exception as error:
        if _AT_MINIMUM not in str(error):
            raise
        raise NumericsError("the gradient is not finite even with the smallest loss scale") from error
    if engine.was_step_applied():
        return None
    if watch.spike:
        text = f"the gradient norm {watch.spike:.3g} is a spike, above {watch.limit():.3g}"
        return Fault(kind=FaultKind.SPIKE, text=text)
    if scale > 1:
        return Fault(kind=FaultKind.SCALING, text=f"the gradient is not finite with loss scale {scale:g}")
    return Fault(kind=FaultKind.NOT_FINITE, text="the gradient norm is not finite")


def refuse_broken_weights(ranks: Ranks, watch: UpdateMonitor, unsound: float) -> None:
    """End the training when `unsound` ranks, summed over all, have weights that are not finite.

    Asked together with the next step's first agreement, and before a save: such weights neither train on nor last.

    Raises:
        NumericsError: on all ranks.
    """
    if unsound:
        culprits = _culprits(ranks, fine=watch.sound)
        raise NumericsError(f"the weights are not finite{culprits} since the update {watch.last}")


def _culprits(ranks: Ranks, *, fine: bool) -> str:
    bad = [str(rank) for rank, its in enumerate(ranks.gather(fine)) if not its]
    # Cut short: the positions at the end of the sentence must arrive.
    more = f" and {len(bad) - 8} others" if len(bad) > 8 else ""
    return f" on rank {', '.join(bad[:8])}{more}" if bad else ""
