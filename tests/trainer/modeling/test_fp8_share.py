"""The FP8 share that is computed from a recipe, against the products that a real model executes."""

import json
from collections import Counter

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from torchao.float8.float8_linear import Float8Linear

from ciuic.config.models.fp8_share import fp8_share, fp8_summary
from ciuic.config.pretrained import shaped
from ciuic.config.sections.model import Model
from ciuic.config.sections.precision import Precision
from ciuic.messages import localize
from ciuic.trainer.modeling.build import architecture, build_model, started_architecture
from ciuic.trainer.modeling.precision import in_precision
from tests.trainer.modeling.test_later_families import V4
from tests.trainer.tiny_published import model_settings

VOCABULARY, LENGTH = 320, 64
SMALL = {"hidden_size": 64, "intermediate_size": 96, "moe_intermediate_size": 32, "routed_experts": 4}
RECIPES = {
    "v3": SMALL,
    "v3-mtp": SMALL | {"mtp_loss_weight": 0.3, "shared_experts": 2},
    "v3-odd-sizes": SMALL | {"kv_lora_rank": 24, "intermediate_size": 100},
    "v2": SMALL | {"family": "deepseek_v2", "q_lora_rank": 0, "dense_layers": 0},
    "v3.2": SMALL | {"family": "deepseek_v32", "index_topk": 8},
}
V4_DEFAULTS = ("layer_types", "mlp_layer_types", "compress_rates", "hc_mult", "index_head_dim", "o_lora_rank")
SHORT_V4 = {key: value for key, value in V4.items() if key not in V4_DEFAULTS}
PUBLISHED = {
    "llama": model_settings("llama", tie_word_embeddings=True),
    "qwen2-odd-keys": model_settings("qwen2", num_key_value_heads=1),
    "qwen3-default-heads": {key: its for key, its in model_settings("qwen3").items() if key != "head_dim"},
    "v3-config": model_settings("deepseek_v3"),
    "v4": V4 | {"vocab_size": VOCABULARY},
    "v4-defaults": SHORT_V4 | {"vocab_size": VOCABULARY, "num_hidden_layers": 4},
    "v4-ratios": SHORT_V4 | {"vocab_size": VOCABULARY, "compress_ratios": [0, 4, 4, 0]},
}


class Products(TorchDispatchMode):
    """Counts the multiplications of matrix products by the innermost module that makes them."""

    def __init__(self, model):
        super().__init__()
        self.counts, self._modules = Counter(), []
        for module in model.modules():
            module.register_forward_pre_hook(lambda entered, _: self._modules.append(entered))
            module.register_forward_hook(self._leave)

    def _leave(self, *_):
        self._modules.pop()

    def __torch_dispatch__(self, function, types, arguments=(), named=None):
        result = function(*arguments, **(named or {}))
        name, module = function.overloadpacket.__name__, self._modules[-1]
        if name in {"mm", "addmm", "bmm", "_grouped_mm"}:
            count = result.numel() * arguments[name == "addmm"].shape[-1]
            causal = name == "bmm" and type(module).__name__.endswith(("Attention", "Indexer", "Scorer"))
            self.counts[isinstance(module, Float8Linear)] += count / 2 if causal else count
        return result


def counted_share(shape, *, ahead):
    model = in_precision(build_model(shape, seed=0), Precision(dtype="fp8", fp8_emulate=True))
    tokens = torch.arange(LENGTH).unsqueeze(0)
    further = {"ahead": tokens[:, 1:]} if ahead else {}
    with torch.no_grad(), sdpa_kernel(SDPBackend.MATH), Products(model) as products:
        model(input_ids=tokens, use_cache=False, **further)
    return products.counts[True] / products.counts.total()


@pytest.mark.parametrize("name", RECIPES)
def test_the_share_of_a_recipe_is_what_the_model_executes(name):
    model = Model(**RECIPES[name])
    shape = architecture(model, vocab_size=VOCABULARY, sequence_length=LENGTH)
    counted = counted_share(shape, ahead=bool(model.mtp_loss_weight))
    assert fp8_share(model, VOCABULARY, LENGTH, {}) == pytest.approx(counted, rel=0.005)


@pytest.mark.parametrize("name", PUBLISHED)
def test_the_share_of_a_published_model_is_what_it_executes(name, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED[name]))
    model, problems = shaped(Model(hf_config=str(tmp_path)))
    assert not problems
    shape = started_architecture(PUBLISHED[name], model, vocab_size=VOCABULARY, sequence_length=LENGTH)
    share = fp8_share(model, VOCABULARY, LENGTH, PUBLISHED[name])
    assert share == pytest.approx(counted_share(shape, ahead=False), rel=0.005)
    # `check` reads the file; the trainer has transformers' configuration, because the file may be gone.
    for settings in (None, shape.to_dict()):
        assert fp8_summary(model, VOCABULARY, LENGTH, settings).args["share"] == share


def test_the_summary_names_the_routed_experts_and_is_a_bound_without_the_vocabulary():
    model = Model(**SMALL)
    known, unknown = (localize(fp8_summary(model, size, LENGTH), "en") for size in (VOCABULARY, None))
    assert known.startswith(
        f"FP8: {fp8_share(model, VOCABULARY, LENGTH, {}):.0%} of the matrix FLOPs; routed experts"
    )
    assert unknown.startswith(f"FP8: at most {fp8_share(model, 0, LENGTH, {}):.0%}")
    assert "experts" not in localize(fp8_summary(Model(dense_layers=3), VOCABULARY, LENGTH), "en")
