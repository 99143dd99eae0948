"""Tiny models and batches on which the variable-length kernel is compared with the mask."""

import numpy as np

from ciuic.config.sections.data import SUPERVISED_BIT
from ciuic.config.sections.memory import Memory
from tests.conversation_shards import records_of
from tests.trainer.finetuning.test_isolation import SLIDING, Engine, packed_of

# Every token passes all experts, so that rounding cannot change a route.
_LATENT = {"qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "num_experts_per_tok": 4}
_YARN = {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 64, "mscale_all_dim": 1.0}
MODELS = {
    "grouped keys": ("llama", {}, 0.0, Memory(recompute="all")),
    "sliding window": ("qwen2", SLIDING, 0.0, Memory(recompute="half")),
    "normalized keys": ("qwen3", SLIDING, 0.0, Memory(loss_chunk_tokens=16)),
    "larger values": ("deepseek_v2", {"v_head_dim": 24, "num_experts_per_tok": 4}, 0.0, Memory()),
    "MLA, YaRN's scale, MTP": (
        "deepseek_v3",
        _LATENT | {"rope_scaling": _YARN},
        0.3,
        Memory(recompute="all"),
    ),
}


def engine_of(name, device):
    engine = Engine(*MODELS[name], device)
    engine.module.half()
    return engine


def batch_of(*samples):
    return packed_of(*([np.array(each) | SUPERVISED_BIT for each in records_of(sizes)] for sizes in samples))


def assert_equal(found, expected, case):
    """The losses and each parameter's gradient, up to fp16's rounding."""
    assert found[0].allclose(expected[0], rtol=1e-3), (case, found[0], expected[0])
    for name, gradient in expected[1].items():
        error = (found[1][name] - gradient).float().norm() / gradient.float().norm()
        assert error < 0.02, (case, name, error)
