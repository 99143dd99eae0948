"""Our count of the parameters in a backward pass equals DeepSpeed's."""

import pytest
import torch
from deepspeed.runtime.utils import count_used_parameters_in_backward
from torch.utils.checkpoint import checkpoint

from ciuic.trainer.optim.used_parameters import count_used


@pytest.mark.parametrize(("reentrant", "used"), [(False, 2), (True, 1)])
def test_unused_frozen_repeated_and_recomputed_parameters(reentrant, used):
    plain, recomputed, unused, frozen = (torch.nn.Parameter(torch.ones(3)) for _ in range(4))
    frozen.requires_grad = False
    groups, counts = ([frozen, plain, plain, recomputed, unused], [unused], [frozen], []), []

    def hook(_):
        counts.extend(list(map(count, groups)) for count in (count_used, count_used_parameters_in_backward))

    for parameter in (plain, recomputed):
        parameter.register_post_accumulate_grad_hook(hook)
    checkpoint(lambda x: x * recomputed, plain * frozen, use_reentrant=reentrant).sum().backward()
    assert counts == [[used, 0, 0, 0]] * 4
    assert unused.grad is None
