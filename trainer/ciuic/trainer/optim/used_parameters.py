"""A faster count of the parameters that a backward pass reaches, which ZeRO takes in every micro-batch."""

from collections.abc import Iterable
from typing import Any

import torch
from deepspeed.runtime.zero import stage3, stage_1_and_2


class _Joined(torch.autograd.Function):  # type: ignore[misc]
    """A node with an edge to each parameter's gradient accumulator. It is never executed."""

    @staticmethod
    def forward(_context: Any, *parameters: torch.Tensor) -> torch.Tensor:
        return parameters[0].new_empty(0)


def count_used(parameters: Iterable[torch.Tensor]) -> int:
    """Call it inside a backward hook. DeepSpeed's own finds the accumulators through a view of each parameter."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    if not trained:
        return 0
    with torch.enable_grad():
        joined = _Joined.apply(*trained)
    accumulators = {node for node, _ in joined.grad_fn.next_functions}
    return sum(map(torch._C._will_engine_execute_node, accumulators))  # noqa: SLF001


def install() -> None:
    for module in (stage_1_and_2, stage3):
        module.count_used_parameters_in_backward = count_used
