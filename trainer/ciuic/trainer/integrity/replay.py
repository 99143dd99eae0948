"""Repeats a step whose loss or gradient is not finite, to find out whether the data or a device caused it.

A failed step leaves the weights unchanged, so it is first repeated as it was. If it fails again, tries that are never
applied follow: the ranks exchange their samples, and compute those of another step. The supervisor continues
with restarts.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from ciuic.config import RunConfig
from ciuic.formats.protocol.integrity import MAX_RANKS, NOT_THE_DATA, Kind, Report
from ciuic.trainer.data.batches import Window
from ciuic.trainer.integrity.voting import trace
from ciuic.trainer.optim.grad_clip import HUGE, master_weights
from ciuic.trainer.optim.step_guard import FaultKind, where
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import NumericsError
from ciuic.trainer.step import Outcome
from ciuic_hook.shared.training.global_generators import random_state, set_random_state

log = logging.getLogger(__name__)


class Replay:
    """Runs each step, and repeats one that fails. Every rank must make the same calls."""

    def __init__(
        self, config: RunConfig, engine: Any, ranks: Ranks, report: Callable[[Report], None]
    ) -> None:
        self._engine, self._ranks, self._report = engine, ranks, report
        per_node = config.job.ranks_per_node
        self._shift = per_node if ranks.size > per_node else 1
        self._evidence: Report | None = None
        self._step, self._applied, self._spike = 0, 0, False
        self._good_position = 0  # of samples that have passed
        self._config, self._rolls_back = config, config.numerics.on_nan == "roll-back"
        # Sharded experts are left out: their gradients come from other ranks' samples.
        named = [
            (n, p)
            for n, p in engine.module.named_parameters()
            if p.requires_grad and getattr(p, "allreduce", True)
        ]
        self._parameters = [parameter for _, parameter in named]
        # Local gradient norms of the current try. The first layer's norm weight depends on the whole backward pass.
        self._backward: list[torch.Tensor] = []
        self._gradients: list[torch.Tensor] = []
        for parameter in [p for name, p in named if "input_layernorm" in name][:1]:
            parameter.register_hook(partial(_record, self._backward))
        for parameter in self._parameters if config.numerics.watch_gradients else ():
            parameter.register_hook(partial(_record, self._gradients))

    def run(
        self, take: Callable[[Window], Outcome], window: Window, read: Callable[[int, int], Window], step: int
    ) -> Outcome:
        """The outcome of the step that follows `step`. `read` takes a sampler position and a rank.

        Raises:
            NumericsError: on all ranks, if the failure must not be handled by dropping the step.
        """
        ranks, random = self._ranks, random_state()
        scaler = getattr(getattr(self._engine.optimizer, "loss_scaler", None), "__dict__", {})
        scaling, self._evidence, self._step = dict(scaler), None, step + 1
        self._spike = False
        self._backward.clear()
        self._gradients.clear()
        outcome = take(window)
        if not _failed(outcome):
            return self._passed(outcome, window)

        def repeat(samples: Window, state: dict[str, Any], *, discard: bool) -> Outcome:
            set_random_state(state)
            scaler.update(scaling)
            with self._watching(discard=discard):
                return take(samples)

        assert outcome.fault is not None
        text = where(outcome.fault.text, step, window.taken.start, window.taken.end)
        log.warning("%s; repeating the step", text)
        origin = self._origin(outcome)
        outcome = repeat(window, random, discard=False)
        if not _failed(outcome):
            self._report(Report(Kind.TRANSIENT, step + 1, _few(origin)))
            return self._passed(outcome, window)
        damaged = self._damaged()
        kind, origin = (Kind.IN_WEIGHTS, damaged) if damaged else (Kind.UNTRACED, self._origin(outcome))
        if not damaged and 0 < len(_few(origin)) < ranks.size:
            after, source = random_state(), (ranks.rank + self._shift) % ranks.size
            theirs = ranks.gather(random if ranks.rank in origin else None)[source]
            failed = self._origin(repeat(read(window.taken.start, source), theirs or random, discard=True))
            kind = trace(origin, [(rank - self._shift) % ranks.size for rank in origin], failed)
            set_random_state(after)
        vague = kind is Kind.UNTRACED or (kind is Kind.FOLLOWS_RANK and len(origin) > 1)
        if vague and (self._rolls_back or self._config.deepspeed.expert_parallel > 1):
            # Before any samples have passed, distant ones serve: bad samples often have bad neighbours.
            other = self._good_position if step else window.taken.end * 16
            with self._outputs() as outputs:
                failed = self._origin(repeat(read(other, ranks.rank), random, discard=True))
            earliest = self._earliest(outputs)
            if failed and (self._rolls_back or 0 < len(_few(earliest)) < ranks.size):
                kind, origin = Kind.ANY_DATA, earliest or failed
        self._evidence = Report(kind, step + 1, _few(origin))
        if kind in NOT_THE_DATA:
            raise NumericsError(text)
        return outcome

    def _passed(self, outcome: Outcome, window: Window) -> Outcome:
        self._spike = outcome.fault is not None and outcome.fault.kind is FaultKind.SPIKE
        if outcome.fault is None:
            self._applied, self._good_position = self._step, window.taken.start
        return outcome

    def explained(self, error: NumericsError, *, sound: bool) -> NumericsError:
        """The error with the evidence for the supervisor. `sound`: whether this rank's weights are finite."""
        if self._spike or Report.find_all(str(error)):
            return error
        if broken := self._first_of([not sound]):
            return NumericsError(f"{error} {Report(Kind.IN_WEIGHTS, self._applied, _few(broken))}")
        evidence = self._evidence or Report(Kind.UNTRACED, self._step, _few(self._origin()))
        needed = self._rolls_back or evidence.kind in NOT_THE_DATA
        return NumericsError(f"{error} {evidence}") if needed else error

    @contextmanager
    def _watching(self, *, discard: bool) -> Iterator[None]:
        """Record every gradient. To `discard` a try, they then become NaN, for which DeepSpeed drops the update."""
        self._backward.clear()
        self._gradients.clear()
        with ExitStack() as hooks:
            for parameter in self._parameters:
                hooks.enter_context(parameter.register_hook(partial(_record, self._gradients)))
                if discard:
                    hooks.enter_context(parameter.register_hook(lambda gradient: gradient * math.nan))
            yield

    @contextmanager
    def _outputs(self) -> Iterator[list[torch.Tensor]]:
        """Record each module's output where sharded experts spread NaN within the forward pass."""
        outputs: list[torch.Tensor] = []

        def record(module: Any, inputs: Any, output: Any) -> None:
            if type(module).__name__.endswith("Experts"):  # rows beyond their tokens are uninitialized
                output = output[: int(inputs[1].sum())]
            if isinstance(output, torch.Tensor) and output.is_floating_point():
                _record(outputs, output if output.numel() else output.new_zeros(1))

        with ExitStack() as hooks:
            for module in self._engine.module.modules() if self._config.deepspeed.expert_parallel > 1 else ():
                hooks.enter_context(module.register_forward_hook(record))
            yield outputs

    def _earliest(self, outputs: list[torch.Tensor]) -> tuple[int, ...]:
        own = next((at for at, output in enumerate(outputs) if _any_huge([output])), math.inf)
        return self._first_of([min(self._ranks.gather(own)) == own < math.inf])

    def _origin(self, outcome: Outcome | None = None) -> tuple[int, ...]:
        """The ranks on which the last try went wrong earliest, before gradients were exchanged."""
        loss = outcome is not None and not math.isfinite(outcome.own_loss)
        return self._first_of([loss, _any_huge(self._backward), _any_huge(self._gradients)])

    def _damaged(self) -> tuple[int, ...]:
        """The ranks whose master weights, or else whose working copies, hold an impossible value."""
        working = (getattr(p, "ds_tensor", p) for p in self._engine.module.parameters())
        return self._first_of([_any_huge(master_weights(self._engine)), _any_huge(working)])

    def _first_of(self, signs: list[bool]) -> tuple[int, ...]:
        """The ranks with the first sign that any rank has."""
        for column in zip(*self._ranks.gather(signs), strict=True):
            if found := tuple(rank for rank, sign in enumerate(column) if sign):
                return found
        return ()


def _few(ranks: tuple[int, ...]) -> tuple[int, ...]:
    """No ranks if they are too many to be the origin."""
    return ranks if len(ranks) <= MAX_RANKS else ()


def _failed(outcome: Outcome) -> bool:
    return outcome.fault is not None and outcome.fault.kind is FaultKind.NOT_FINITE


def _largest(tensor: torch.Tensor) -> torch.Tensor:
    found: torch.Tensor = torch.linalg.vector_norm(tensor.detach(), math.inf)
    return found


def _record(norms: list[torch.Tensor], gradient: torch.Tensor) -> None:
    norms.append(_largest(gradient))


def _any_huge(tensors: Iterable[torch.Tensor]) -> bool:
    return not all(float(_largest(tensor)) < HUGE for tensor in tensors if tensor.numel())
