"""Finds a device that computes finite but wrong numbers: all ranks compute one small batch and compare checksums.

The batch is one more micro-batch of a step, whose gradients are replaced by zeros before DeepSpeed sees them. So it
takes the training's own path under every ZeRO stage, and adds nothing to the update.
"""

import logging
import math
import re
import time
import warnings
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from ciuic.config import RunConfig
from ciuic.formats.protocol.integrity import CHECK_SHARE, WRONG, Kind, Report
from ciuic.states import Phase
from ciuic.trainer.checkpointing.rng import fresh_random_state
from ciuic.trainer.integrity.voting import vote
from ciuic.trainer.modeling.mtp import take_ahead_loss
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import NumericsError
from ciuic.trainer.step import Instruments, summed_loss
from ciuic_hook.shared.training.global_generators import random_state, set_random_state

log = logging.getLogger(__name__)

_TOKENS = 128
_FIRST_AFTER = 10  # steps of a generation, which may have new hardware
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
# What is compared, in this order. The first attention precedes any exchange of tokens between sharded experts.
_ATTENTION, _FORWARD, _GRADIENTS = range(3)


class CrossCheck:
    """Schedules, runs and judges the checks. Every rank must make the same calls."""

    def __init__(
        self, config: RunConfig, engine: Any, ranks: Ranks, report: Callable[[Report], None], *, step: int
    ) -> None:
        """`step`: the resume point, which counts as verified unless its checkpoint says otherwise."""
        self._config, self._engine, self._ranks, self._report = config, engine, ranks, report
        self._interval = config.numerics.cross_check_interval_steps
        self._stages = [_ATTENTION, _FORWARD, _GRADIENTS] if config.numerics.cross_check != "off" else []
        self._stages = self._stages if ranks.size > 1 else []
        self._next = step + min(self._interval or _FIRST_AFTER, _FIRST_AFTER)
        self._verified, self._proven = step, False
        self._suspects: tuple[int, ...] = ()  # the ranks that differed in the last check
        self._unconfirmed = False
        batch = config.batch
        self._last = config.run.steps or config.run.tokens / (batch.global_batch_size * batch.sequence_length)
        self._step_s: deque[float] = deque(maxlen=_FIRST_AFTER)

    def state(self) -> dict[str, Any]:
        """The step to which a mismatch would roll back, if one can."""
        rolls_back = self._stages and self._config.numerics.cross_check == "replace"
        return {"verified": self._verified} if rolls_back else {}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._verified = state.get("verified", self._verified)

    def observe(self, step_s: float) -> None:
        self._step_s.append(step_s)

    def run_if_due(self, step: int, micro_steps: int, instruments: Instruments) -> None:
        """Between the passes and the update of `step`.

        Raises:
            NumericsError: on all ranks, for wrong results that training must not continue with.
        """
        if not self._stages or step < self._next or not self._affordable(step, micro_steps):
            return
        started = time.perf_counter()
        passes = [self._compute(step, micro_steps, instruments)]
        kind, odd, stage = self._compare(passes)
        seconds = time.perf_counter() - started
        if kind or not self._proven:
            started = time.perf_counter()
            passes.append(self._compute(step, micro_steps + 1, instruments))
            kind, odd, stage = self._compare(passes)
            seconds = time.perf_counter() - started + (seconds if kind and self._proven else 0.0)
        wait = self._interval or self._ranks.from_leader(math.ceil(seconds / CHECK_SHARE / min(self._step_s)))
        instruments.page.mark(step=step - 1, phase=Phase.OPTIMIZER)
        self._next, self._proven = step + wait, True
        if kind is None:
            log.info("cross-check passed at step %d in %.4f s; next at step %d", step, seconds, self._next)
        self._conclude(step, kind, odd, stage)

    def _conclude(self, step: int, kind: Kind | None, odd: tuple[int, ...], stage: int) -> None:
        """A new mismatch is checked again at the next step, since the update repairs a flipped bit in a weight's copy."""
        suspects, self._suspects = self._suspects, odd if kind in WRONG else ()
        if self._unconfirmed and set(suspects).isdisjoint(self._suspects):
            self._report(Report(Kind.MISMATCH_ONCE, step - 1, suspects, self._verified))
        self._unconfirmed = kind in WRONG and set(suspects).isdisjoint(odd) and step < self._last
        if self._unconfirmed:
            self._next = step + 1
            return
        if kind in {Kind.IRREPRODUCIBLE, Kind.NO_PEERS}:
            self._stages = [_ATTENTION, _FORWARD] if stage == _GRADIENTS else []
            kind = Kind.FORWARD_ONLY if self._stages else kind
        if kind in {None, Kind.FORWARD_ONLY}:
            self._verified = step
        if kind is None:
            return
        report = Report(kind, step, odd, self._verified)
        if kind in WRONG and self._config.numerics.cross_check == "replace":
            raise NumericsError(f"the cross-check found wrong results {report}")
        self._report(report)

    def _affordable(self, step: int, micro_steps: int) -> bool:
        """Whether the rest of the run is long enough to make up for the two passes of the first check."""
        if not (self._proven or self._interval or (self._last - step) * micro_steps * CHECK_SHARE >= 2):
            log.info("no cross-check in so short a run; numerics.cross_check_interval_steps forces one")
            self._stages = []
        return bool(self._stages)

    def _compute(self, step: int, micro_step: int, instruments: Instruments) -> list[int]:
        """One pass over random tokens; returns a checksum for each stage."""
        engine, device = self._engine, self._ranks.device
        sums: list[list[torch.Tensor]] = [[], [], []]

        def record(stage: int) -> Callable[..., None]:
            return lambda _module, _inputs, output: sums[stage].append(_checksum(output))

        def replace_by_zeros(gradient: torch.Tensor) -> torch.Tensor:
            sums[_GRADIENTS].append(_checksum(gradient))
            return torch.zeros_like(gradient)

        instruments.page.mark(step=step - 1, phase=Phase.FORWARD, micro_step=micro_step)
        with _reproducibly(device, step, compiled=self._config.model.compile_layers):
            length = min(_TOKENS, self._config.batch.sequence_length)
            batch = torch.randint(engine.module.config.vocab_size, (1, length + 1)).to(device)
            layers = engine.module.model.layers
            with ExitStack() as hooks, instruments.indexers.watching():
                hooks.enter_context(layers[0].self_attn.register_forward_hook(record(_ATTENTION)))
                for layer in layers:
                    hooks.enter_context(layer.register_forward_hook(record(_FORWARD)))
                loss = summed_loss(engine, batch)
            for extra in (take_ahead_loss(engine.module), instruments.indexers.loss(None)):
                loss = loss if extra is None else loss + extra
            sums[_FORWARD].append(_checksum(loss))
            instruments.page.mark(step=step - 1, phase=Phase.BACKWARD, micro_step=micro_step)
            with ExitStack() as hooks:
                for parameter in (p for p in engine.module.parameters() if p.requires_grad):
                    hooks.enter_context(parameter.register_hook(replace_by_zeros))
                engine.backward(loss / length, scale_wrt_gas=False)
        return [hash(tuple(torch.stack(stage).tolist())) for stage in sums]

    def _compare(self, passes: Sequence[list[int]]) -> tuple[Kind | None, tuple[int, ...], int]:
        """The first finding, with its ranks and its stage."""
        gathered = self._ranks.to_leader((self._hardware, passes))
        found: tuple[Kind | None, tuple[int, ...], int] = (None, (), _ATTENTION)
        for stage in self._stages if gathered else ():
            width = 1 if stage == _ATTENTION else self._config.deepspeed.expert_parallel
            groups = _peers([hardware for hardware, _ in gathered], width)
            kind, odd = vote(groups, [[sums[stage] for sums in theirs] for _, theirs in gathered])
            if kind and not (kind is Kind.NO_PEERS and width > 1):
                found = (kind, odd, stage)
                break
        kind, odd, stage = self._ranks.from_leader(found)
        return kind, odd, stage

    @cached_property
    def _hardware(self) -> str:
        """What selects the kernels, and with them the rounding."""
        if self._ranks.device.type == "cuda":
            gpu = torch.cuda.get_device_properties(self._ranks.device)
            return f"{gpu.name} {gpu.multi_processor_count} {torch.__version__}"
        model = re.findall(r"(?m)^(?:model name|CPU part).*", Path("/proc/cpuinfo").read_text())[:1]
        return (
            f"{model} {torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()} {torch.__version__}"
        )


def _peers(hardware: Sequence[str], width: int) -> list[Hashable]:
    """A key for each rank that is equal where results must be. `width` consecutive ranks share their experts."""
    groups = [tuple(hardware[first : first + width]) for first in range(0, len(hardware), width)]
    return [(rank % width, groups[rank // width]) for rank in range(len(hardware))]


def _checksum(output: torch.Tensor | tuple[torch.Tensor, ...]) -> torch.Tensor:
    """The wrapping sum of the bit patterns: it needs no copy, and does not depend on the order of addition."""
    tensor = (output[0] if isinstance(output, tuple) else output).detach()
    integers = _INTEGERS[tensor.element_size()]
    return tensor.view(integers).sum(dtype=integers).long()


@contextmanager
def _reproducibly(device: torch.device, step: int, *, compiled: bool) -> Iterator[None]:
    """The same random numbers on all ranks, deterministic kernels where torch has them, and no new compilation."""
    settings: Any = torch.utils.deterministic
    with ExitStack() as undo:
        undo.callback(set_random_state, random_state())
        undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        undo.callback(setattr, settings, "fill_uninitialized_memory", settings.fill_uninitialized_memory)
        undo.enter_context(warnings.catch_warnings(action="ignore"))
        if compiled:
            undo.enter_context(torch.compiler.set_stance("force_eager"))
        fresh_random_state(device, seed=0, step=step, rank=0)
        torch.set_deterministic_debug_mode("warn")
        settings.fill_uninitialized_memory = False
        yield
