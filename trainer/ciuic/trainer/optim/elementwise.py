"""Lion, Adagrad and SGD for ZeRO's flat shards, with the settings and the state layout of AdamW.

DeepSpeed's Lion needs a compiler at every start, it rebuilds torch's Adagrad without our parameter groups, and torch's
SGD does not count its steps, which resharding needs.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch

from ciuic.trainer.reshape.stored import Kind


class Elementwise(torch.optim.Optimizer):  # type: ignore[misc]
    """An optimizer that keeps one number of `kind` for each element."""

    kind: ClassVar[Kind]

    def __init__(self, groups: list[dict[str, Any]], **defaults: Any) -> None:
        """`groups` and `defaults` as AdamW takes them."""
        super().__init__(groups, defaults)

    def step(self, _closure: Any = None) -> None:
        """Update every tensor that has a gradient."""
        with torch.no_grad():
            for group in self.param_groups:
                for weight in group["params"]:
                    if weight.grad is None:
                        continue
                    state = self.state[weight]
                    if self.kind.value not in state:
                        state[self.kind.value] = torch.zeros_like(weight)
                    state["step"] = state.get("step", 0) + 1
                    self._update(weight, weight.grad, state[self.kind.value], group)

    def _update(
        self, weight: torch.Tensor, gradient: torch.Tensor, kept: torch.Tensor, group: Mapping[str, Any]
    ) -> None:
        raise NotImplementedError


class Lion(Elementwise):
    """The sign of an interpolated momentum, with decoupled weight decay (arXiv:2302.06675)."""

    kind = Kind.LION

    def _update(
        self, weight: torch.Tensor, gradient: torch.Tensor, kept: torch.Tensor, group: Mapping[str, Any]
    ) -> None:
        first, second = group["betas"]
        weight.mul_(1 - group["lr"] * group["weight_decay"])
        weight.sub_(kept.lerp(gradient, 1 - first).sign_(), alpha=group["lr"])
        kept.lerp_(gradient, 1 - second)


class Adagrad(Elementwise):
    """`torch.optim.Adagrad` without rate decay."""

    kind = Kind.SUM

    def _update(
        self, weight: torch.Tensor, gradient: torch.Tensor, kept: torch.Tensor, group: Mapping[str, Any]
    ) -> None:
        gradient = gradient.add(weight, alpha=group["weight_decay"])
        kept.addcmul_(gradient, gradient)
        weight.addcdiv_(gradient, kept.sqrt().add_(group["eps"]), value=-group["lr"])


class Sgd(Elementwise):
    """`torch.optim.SGD` with beta1 as its momentum."""

    kind = Kind.VELOCITY

    def _update(
        self, weight: torch.Tensor, gradient: torch.Tensor, kept: torch.Tensor, group: Mapping[str, Any]
    ) -> None:
        kept.mul_(group["betas"][0]).add_(gradient).add_(weight, alpha=group["weight_decay"])
        weight.sub_(kept, alpha=group["lr"])


ELEMENTWISE: Mapping[str, type[Elementwise]] = {"lion": Lion, "adagrad": Adagrad, "sgd": Sgd}
