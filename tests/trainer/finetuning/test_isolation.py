"""A packed micro-batch gives the losses, gradients and router counts of its records computed one by one."""

import numpy as np
import pytest
import torch

from ciuic.config.sections.data import SUPERVISED_BIT
from ciuic.config.sections.memory import Memory
from ciuic.config.sections.model import Model
from ciuic.trainer.data.packed import Packed
from ciuic.trainer.data.packed_reader import IGNORED, pack
from ciuic.trainer.modeling.build import build_model, started_architecture
from ciuic.trainer.modeling.moe_balance import Routers
from ciuic.trainer.modeling.mtp import take_ahead_loss
from ciuic.trainer.modeling.sparse_indexer import Indexers
from ciuic.trainer.modeling.tuning import thrifty
from ciuic.trainer.step import summed_loss
from tests.conversation_shards import records_of
from tests.trainer.tiny_published import model_settings

SLIDING = {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 1}
# With many heads no two indexer scores tie at zero, so the choice is unique.
INDEXED = {"index_n_heads": 32, "index_head_dim": 16}


class Engine:
    """A model with its instruments, called as DeepSpeed's engine is."""

    def __init__(self, family, settings, mtp, memory, device="cpu"):
        wanted = Model(mtp_loss_weight=mtp, balance_loss_weight=1.0, router_bias_speed=0.0, index_topk=4)
        settings = model_settings(family, initializer_range=0.2, **settings)
        shape = started_architecture(settings, wanted, vocab_size=257, sequence_length=24)
        self.module = thrifty(build_model(shape, seed=1), memory).to(device)
        self.routers = Routers(self.module, wanted, torch.device(device))
        self.indexers = Indexers(self.module, wanted)

    def __call__(self, **inputs):
        return self.module(**inputs)

    def losses(self, batch):
        packed = batch if isinstance(batch, Packed) else None
        with self.routers.watching(packed), self.indexers.watching():
            loss = summed_loss(self, batch)
        others = [
            self.routers.balance_loss(len(batch)),
            take_ahead_loss(self.module),
            self.indexers.loss(packed.records if packed else None),
        ]
        return torch.stack([loss, *(other for other in others if other is not None)])

    def results(self, batches):
        self.module.zero_grad()
        self.routers.forget()
        losses = sum(self.losses(batch) for batch in batches)
        losses.sum().backward()
        gradients = {name: parameter.grad for name, parameter in self.module.named_parameters()}
        return losses.detach(), gradients, self.routers._counts.clone()


def packed_of(*samples):
    return Packed.of(torch.from_numpy(np.stack([pack(records, 24) for records in samples])))


@pytest.mark.parametrize(
    ("family", "settings", "mtp", "memory"),
    [
        ("llama", {"tie_word_embeddings": True}, 0.0, Memory()),
        ("qwen2", SLIDING, 0.0, Memory(recompute="half")),
        ("qwen3", {}, 0.0, Memory(loss_chunk_tokens=5)),
        ("deepseek_v2", {}, 0.0, Memory()),
        ("deepseek_v3", {}, 0.3, Memory()),
        ("deepseek_v3", {}, 0.3, Memory(recompute="half", loss_chunk_tokens=5)),
        ("deepseek_v32", INDEXED, 0.0, Memory()),
    ],
)
def test_packed_records_equal_separate_ones(family, settings, mtp, memory):
    engine = Engine(family, settings, mtp, memory)
    records = [np.array(record) | SUPERVISED_BIT for record in records_of([12, 3, 12, 9, 7])]
    together = engine.results([packed_of(records[:3], records[3:])])
    apart = engine.results([torch.from_numpy(record - SUPERVISED_BIT)[None] for record in records])
    torch.testing.assert_close(together, apart, rtol=1e-4, atol=2e-4)


def test_a_packed_pass_reads_nothing_from_the_device():
    """Meta tensors have no values: a read on the host, which would stall a GPU, raises."""
    engine = Engine("deepseek_v3", {}, 0.3, Memory(), device="meta")
    engine.module.bfloat16()
    batch = packed_of([np.array(record) for record in records_of([9, 7])])
    losses = engine.losses(batch.to(torch.device("meta")))
    assert (losses.is_meta, losses.shape) == (True, (3,))


def test_only_answers_are_labels_and_records_do_not_predict_each_other():
    answer = SUPERVISED_BIT
    batch = packed_of([np.array([1, 2, answer | 3, answer | 4]), np.array([5, answer | 6, 7, answer | 8])])
    assert (batch.rows.tolist(), batch.labels.tolist()) == ([1, 2, 3, 5], [[3, 4, 6, 8]])
    assert (batch.ahead_rows.tolist(), batch.ahead_labels.tolist()) == ([0, 1, 4], [[3, 4, 8]])
    assert (batch.useful, batch.supervised, batch.fully_supervised().supervised) == (6, 4, 24)


def test_a_micro_batch_without_labels_gives_every_parameter_a_zero_gradient():
    batch = packed_of([np.arange(1, 20)])
    assert (batch.supervised, batch.labels.tolist()) == (0, [[IGNORED]])
    losses, gradients, _ = Engine("llama", {}, 0.0, Memory()).results([batch])
    assert losses.tolist() == [0]
    assert not any(gradient.any() for gradient in gradients.values())
