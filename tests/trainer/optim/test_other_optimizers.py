"""Optimizers other than AdamW that a DeepSpeed JSON selects, against torch's own."""

import json

import pytest
import torch

from ciuic.config import read_resolved
from ciuic.trainer.data.batches import stack
from ciuic.trainer.data.corpora import open_split, order_of
from ciuic.trainer.optim.param_groups import decays
from tests.trainer.modeling.test_published_models import theirs
from tests.trainer.tiny_published import model_folder

pytestmark = pytest.mark.train
STEPS = 5


class PaperLion:
    """Algorithm 2 of arXiv:2302.06675."""

    def __init__(self, groups, lr, betas, **_):
        self.lr, self.betas = lr, betas
        self.items = [(p, torch.zeros_like(p), g["weight_decay"]) for g in groups for p in g["params"]]

    @torch.no_grad()
    def step(self):
        first, second = self.betas
        for weight, momentum, decay in self.items:
            weight.sub_(
                torch.sign(first * momentum + (1 - first) * weight.grad) + decay * weight, alpha=self.lr
            )
            momentum.copy_(second * momentum + (1 - second) * weight.grad)


OPTIMIZERS = {
    "Lion": (PaperLion, {"lr": 1e-3, "betas": [0.8, 0.95], "weight_decay": 5.0}),
    "Adam": (torch.optim.Adam, {"lr": 3e-3, "weight_decay": 0.5}),
    "Adagrad": (torch.optim.Adagrad, {"lr": 3e-3, "weight_decay": 0.5}),
    "SGD": (torch.optim.SGD, {"lr": 0.1, "momentum": 0.7, "weight_decay": 0.5}),
}


def reference_losses(folder, config, name):
    model, (kind, params), size = theirs(folder), OPTIMIZERS[name], config.batch.global_batch_size
    groups = [
        {"params": [weight], "weight_decay": params["weight_decay"] * decays(key, weight.dim())}
        for key, weight in model.named_parameters()
    ]
    optimizer, reader = kind(groups, **params), open_split(config, "train", None)
    order = order_of(config, reader, ())
    for step in range(STEPS):
        batch = stack(reader, [order.sample(step * size + number) for number in range(size)])
        loss = model(batch, labels=batch).loss
        model.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        yield loss.item()


NVME = {"device": "nvme", "nvme_path": "/absent", "buffer_count": 4}


@pytest.mark.parametrize(
    ("name", "zero"),
    [
        ("Lion", {"stage": 2}),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [
                ("Lion", {"stage": 3, "offload_optimizer": NVME, "offload_param": NVME | {"max_in_cpu": 1}}),
                ("Adam", {"stage": 2, "offload_optimizer": {"device": "cpu"}}),
                ("Adagrad", {"stage": 1}),
                ("Adagrad", {"stage": 3}),
                ("SGD", {"stage": 0}),
            ]
        ),
    ],
    ids=str,
)
def test_training_resuming_and_resharding_follow_the_reference(bench, tmp_path, name, zero):
    folder = model_folder(tmp_path / "model")
    for path in folder.glob("tokenizer*"):
        path.unlink()
    optimizer = {
        "type": name,
        "params": OPTIMIZERS[name][1] | ({"adam_w_mode": False} if name == "Adam" else {}),
    }
    (tmp_path / "ds.json").write_text(json.dumps({"optimizer": optimizer, "zero_optimization": zero}))
    run = bench(
        shape={"init_from": str(folder)},
        run={"steps": STEPS},
        schedule={"kind": "constant", "warmup": 0},
        deepspeed={"config": "ds.json"},
        checkpoint={"interval_steps": 2},
    )
    run.train()
    losses = run.losses()
    expected = list(reference_losses(folder, read_resolved(run.run.config), name))
    assert losses == pytest.approx(expected, rel=1e-5)
    run.train(CIUIC_MAX_STEP="2")
    assert [line["loss"] for line in run.steps(2)] == losses[2:]
    run.world_size = 1
    assert "resharded" in run.train(CIUIC_MAX_STEP="2").text()
    assert [line["loss"] for line in run.steps(3)] == pytest.approx(expected[2:], rel=1e-5)
