"""How a network comes into being: the same for every division, and under ZeRO 3 never whole on a rank. Two ranks."""

import json
import os
import threading

import pytest
import torch
from transformers.initialization import TORCH_INIT_FUNCTIONS

from ciuic.trainer.modeling import weight_init
from ciuic.trainer.modeling.build import build_model, config_class
from tests.trainer.modeling.test_later_families import V4
from tests.trainer.tiny_published import model_settings

MEBI = 1 << 20
# Some 40 million parameters, 160 MB: what is allocated beside them does not hide a half of these.
SHAPE = {"hidden_size": 512, "intermediate_size": 2048, "layers": 14, "dense_layers": 13, "vocab_size": 512}
# Ends every rank right after its network is there, with what memory it took and what it holds.
CONSTRUCTION = """
import hashlib, json, os, sys, ciuic.trainer.preload, torch, deepspeed, ciuic.trainer.assembly as assembly
import torch.distributed as dist
def kilobytes(key):
    return int(next(line for line in open("/proc/self/status") if line.startswith(key)).split()[1])
build = assembly.build_model
def measured(*arguments, **named):
    open("/proc/self/clear_refs", "w").write("5")  # the peak begins anew
    before = kilobytes("VmRSS")
    model = build(*arguments, **named)
    peak, digest, held = kilobytes("VmHWM") - before, hashlib.sha256(), 0
    for name, parameter in sorted(model.named_parameters()):
        held += getattr(parameter, "ds_tensor", parameter).nbytes
        with deepspeed.zero.GatheredParameters([parameter]):
            digest.update(name.encode() + parameter.detach().bfloat16().view(torch.uint8).numpy().tobytes())
    whole = sum(getattr(p, "ds_numel", p.numel()) for p in model.parameters())
    told = {"peak": peak * 1024, "held": held, "whole": whole, "weights": digest.hexdigest()}
    open(os.environ["CIUIC_RUN_DIR"] + f"/told-{os.environ['RANK']}.json", "w").write(json.dumps(told))
    dist.barrier()
    os._exit(0)
assembly.build_model = measured
"""


def construction(bench, name, stage, dtype):
    run = bench(name, model=SHAPE, deepspeed={"zero_stage": stage}, precision={"dtype": dtype})
    generation = run.start(CIUIC_TEST_BEFORE=CONSTRUCTION)
    assert generation.codes() == [0, 0], generation.text()
    return [json.loads((run.run.path / f"told-{rank}.json").read_text()) for rank in range(2)]


def test_a_head_that_is_the_embeddings_stays_so_and_nothing_is_left_without_memory():
    small = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "moe_intermediate_size": 8}
    heads = {
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "num_hidden_layers": 2,
        "n_routed_experts": 4,
    }
    for tied in (False, True):
        config = config_class("deepseek_v3")(
            **small,
            **heads,
            first_k_dense_replace=1,
            n_group=1,
            topk_group=1,
            num_experts_per_tok=2,
            num_mtp_layers=0,
            tie_word_embeddings=tied,
        )
        model, again = (build_model(config, seed=seed) for seed in (1, 1))
        assert (model.lm_head.weight is model.model.embed_tokens.weight) == tied
        assert not any(value.is_meta for value in model.state_dict().values())
        named = dict(again.named_parameters())
        assert all(torch.equal(value, named[name]) for name, value in model.named_parameters())
        other = dict(build_model(config, seed=2).named_parameters())
        name = "model.layers.1.mlp.experts.down_proj"
        assert not torch.equal(named[name], other[name])


def test_weights_that_a_checkpoint_has_cost_no_random_numbers(monkeypatch):
    """What no checkpoint holds is there all the same, as the rotary frequencies."""
    sizes = {"vocab_size": 32, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = config_class("deepseek_v3")(**sizes, num_key_value_heads=2, intermediate_size=16)
    wanted = dict(build_model(config, seed=1).named_buffers())
    made = []
    monkeypatch.setitem(TORCH_INIT_FUNCTIONS, "normal_", lambda tensor, **_: made.append(tensor))
    found = build_model(config, seed=1, filled=False)
    assert made == []
    assert all(torch.equal(value, wanted[name]) for name, value in found.named_buffers())


def test_large_weights_are_the_same_whatever_the_number_of_threads(monkeypatch):
    monkeypatch.setattr(weight_init, "_PORTION", 1000)
    sizes = {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = config_class("deepseek_v3")(**sizes, num_key_value_heads=2, intermediate_size=64)
    marks, found = [], []
    for threads in (1, 3):
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, threads=threads: set(range(threads)))
        found.append(build_model(config, seed=1, built=lambda: marks.append(1)).lm_head.weight)
    assert torch.equal(*found)
    assert len(found[0].unique()) > 2000, "no portion repeats another one"
    assert 0.9 < found[0].std() / config.initializer_range < 1.1
    assert len(marks) > 20, "a start that takes long shows progress"


@pytest.fixture
def restore_threads():
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("restore_threads")
@pytest.mark.parametrize("family", ["deepseek_v2", "deepseek_v3", "deepseek_v32", "deepseek_v4", "qwen3"])
def test_no_weight_or_buffer_depends_on_torchs_thread_count(family):
    settings = V4 if family == "deepseek_v4" else model_settings(family, vocab_size=4096)
    found = []
    for threads in (1, 3):
        torch.set_num_threads(threads)
        model = build_model(config_class(family).from_dict(dict(settings)), seed=1)
        found.append(dict(model.named_parameters()) | dict(model.named_buffers()))
    torch.testing.assert_close(*found, rtol=0, atol=0)


@pytest.mark.usefixtures("restore_threads")
def test_a_rank_with_one_compute_thread_draws_on_all_its_cpus(monkeypatch):
    torch.set_num_threads(1)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2})
    monkeypatch.setattr(weight_init, "_PORTION", 100)
    together, draw = threading.Barrier(3, timeout=30), torch.Tensor.normal_

    def concurrently(*given, **named):
        together.wait()
        return draw(*given, **named)

    monkeypatch.setattr(torch.Tensor, "normal_", concurrently)
    with weight_init.threaded():
        assert TORCH_INIT_FUNCTIONS["normal_"](torch.zeros(300)).all()


@pytest.mark.train
def test_zero_3_begins_with_the_same_weights_and_no_rank_holds_them_all(bench):
    whole = construction(bench, "whole", 2, "fp32")
    divided = construction(bench, "divided", 3, "fp32")
    short = construction(bench, "short", 3, "bf16")
    assert len({told["weights"] for told in (*whole, *divided, *short)}) == 1
    size = 4 * whole[0]["whole"]
    assert size > 128 * MEBI
    assert all(told["peak"] > 0.95 * size for told in whole)
    # Half of it, and for a moment one module's parameters.
    assert all(told["peak"] < 0.75 * size for told in divided), (size, divided)
    assert all(told["peak"] < 0.45 * size for told in short), (size, short)
    assert all(told["held"] < 0.26 * size for told in short)
