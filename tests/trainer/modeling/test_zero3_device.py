"""Under ZeRO 3 the engine does not move the model, so construction must. On the simulated CUDA device."""

import pytest

from tests.trainer.modeling.test_later_families import V4
from tests.trainer.tiny_published import model_folder

pytestmark = pytest.mark.train

SHORT = {"run": {"steps": 1}, "data": {"evaluate_interval_steps": 0}, "batch": {"global_batch_size": 4}}
# Every parameter is sharded and every buffer on the device, before the engine could do either.
CHECK = """
import deepspeed
initialize = deepspeed.initialize
def checked(*, model, **named):
    assert all(hasattr(parameter, "ds_id") for parameter in model.parameters())
    assert {buffer.device.type for buffer in model.buffers()} == {"cuda"}
    return initialize(model=model, **named)
deepspeed.initialize = checked
"""
LEAVE_BUFFER_BEHIND = """
import ciuic.trainer.assembly
build = ciuic.trainer.assembly.build_model
def misplaced(*given, **named):
    model = build(*given, **named)
    model.model.rotary_emb.inv_freq = model.model.rotary_emb.inv_freq.cpu()
    return model
ciuic.trainer.assembly.build_model = misplaced
"""


@pytest.mark.slow  # tests/gpu trains V3 this way
@pytest.mark.parametrize(
    ("model", "deepspeed"),
    [
        ({"family": "deepseek_v2"}, {}),
        ({"family": "deepseek_v32", "index_topk": 8}, {}),
        ({"mtp_loss_weight": 0.3}, {"offload_param": True}),
        ({}, {"expert_parallel": 2}),
        ({}, {"inline": {"zero_optimization": {"zero_hpz_partition_size": 2}}}),
    ],
)
def test_a_new_model_is_on_the_device(gpu_bench, model, deepspeed):
    run = gpu_bench(**SHORT, model=model, deepspeed={"zero_stage": 3, **deepspeed})
    run.train(CIUIC_TEST_BEFORE=CHECK)
    assert len(run.losses()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "qwen2", "qwen3", "deepseek_v3", "deepseek_v4"])
def test_published_weights_are_sharded_on_the_device_and_give_the_loss_of_zero_2(gpu_bench, tmp_path, family):
    folder = tmp_path / "model"
    if family == "deepseek_v4":
        from transformers import AutoConfig, AutoModelForCausalLM

        AutoModelForCausalLM.from_config(AutoConfig.for_model(**V4)).save_pretrained(folder)
    else:
        for path in model_folder(folder, family, tie_word_embeddings=family == "qwen2").glob("tokenizer*"):
            path.unlink()
    whole, sharded = (
        gpu_bench(f"zero-{stage}", **SHORT, shape={"init_from": str(folder)}, deepspeed={"zero_stage": stage})
        for stage in (2, 3)
    )
    whole.train()
    sharded.train(CIUIC_TEST_BEFORE=CHECK)
    assert sharded.losses() == pytest.approx(whole.losses(), rel=1e-4)


def test_the_start_names_a_buffer_on_another_device(gpu_bench):
    generation = gpu_bench(**SHORT, deepspeed={"zero_stage": 3}).start(CIUIC_TEST_BEFORE=LEAVE_BUFFER_BEHIND)
    assert all(generation.codes())
    assert "not on cuda:0: model.rotary_emb.inv_freq (cpu)" in generation.text()
