"""[optimizer]: the update rule and the clipping of the gradient."""

from typing import Literal

from pydantic import Field

from ciuic.config.sections.base import Section


class Optimizer(Section):
    """AdamW, Muon or another update rule, with decay on matrices only (norms and vectors are never decayed)."""

    name: Literal["adamw", "muon", "adam", "lion", "adagrad", "sgd"] = "adamw"
    """muon orthogonalizes the update of each hidden matrix, per expert; embedding, head, norms, biases and routers
    use AdamW. lr and weight_decay mean the same for both. Muon often needs fewer tokens for the same loss and
    halves the optimizer state, but adds matrix products to each step, so it pays most with large batches and least
    with many small experts. adam, adagrad and sgd add the weight decay to the gradient; sgd's momentum is beta1.
    Changing the optimizer during a run resets the state that the two do not share."""

    lr: float = Field(default=3e-3, gt=0)
    """Peak learning rate per optimizer step. Required with [model] init_from: the default suits only the small model."""
    beta1: float = Field(default=0.9, ge=0, lt=1)
    """Decay of the first moment (DeepSeek-V3: 0.9)."""
    beta2: float = Field(default=0.95, ge=0, lt=1)
    """Decay of the second moment (DeepSeek-V3: 0.95)."""
    muon_momentum: float = Field(default=0.95, ge=0, lt=1)
    """Muon's Nesterov momentum."""
    eps: float = Field(default=1e-8, gt=0)
    """Adam's epsilon."""
    weight_decay: float = Field(default=0.1, ge=0)
    """Weight decay on matrices (DeepSeek-V3: 0.1)."""
    gradient_clipping: float = Field(default=1.0, ge=0)
    """Maximum global gradient norm; 0 disables clipping. Always passed explicitly, because DeepSpeed's default has
    changed."""
