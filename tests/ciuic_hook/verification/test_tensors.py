"""What the fingerprint of tensors takes for a difference, and what not."""

import pytest
import torch

from ciuic_hook.shared.verification.tensors import differing, sample
from tests.trainer.conftest import benches

FLOATS = [torch.float32, torch.bfloat16, torch.float16]


def weights(dtype=torch.float32, seed=0, width=256):
    generator = torch.Generator().manual_seed(seed)
    return {f"w{n}": (0.02 * torch.randn(64, width, generator=generator)).to(dtype) for n in range(6)}


def mapped(tensors, function):
    return {name: function(tensor) for name, tensor in tensors.items()}


def rounded(tensor, levels, block):
    blocks = tensor.float().view(-1, block)
    scale = blocks.abs().amax(1, keepdim=True) / levels
    return ((blocks / scale).round() * scale).view_as(tensor).to(tensor.dtype)


@pytest.mark.parametrize("saved", [*FLOATS, torch.float64])
@pytest.mark.parametrize("loaded", FLOATS)
def test_a_cast_is_no_difference(saved, loaded):
    tensors = weights(saved)
    tensors["w0"][:8], tensors["w1"][:8] = float("nan"), float("-inf")
    assert differing(sample(tensors), mapped(tensors, lambda it: it.to(loaded))) == []


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("width", [64, 256, 1024])
@pytest.mark.parametrize("kind", ["int8-tensor", "int8-row", "4-bit"])
def test_a_quantization_is_no_difference_unless_of_other_weights(dtype, width, kind):
    levels, block = {"int8-tensor": (127, 64 * width), "int8-row": (127, width), "4-bit": (7, 64)}[kind]
    saved = sample(weights(dtype, 0, width))
    for seed in (0, 1):
        loaded = mapped(weights(dtype, seed, width), lambda it: rounded(it, levels, block))
        assert differing(saved, loaded) == list(saved) * seed


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("rate", [1e-3, 1e-4])
@pytest.mark.parametrize("start", ["normal", "uniform", "zero"])
def test_an_earlier_steps_weights_differ(dtype, rate, start):
    """After one step of Adam, a matrix that began at zero, as in LoRA, has only two values."""
    shaped = {
        "normal": lambda it: it,
        "uniform": lambda it: (35 * it).erf() / 16,
        "zero": lambda it: rate * it.sign(),
    }
    earlier = mapped(weights(), shaped[start])
    later = {name: (earlier[name] + rate * it.sign()).to(dtype) for name, it in weights(seed=1).items()}
    assert differing(sample(later), mapped(earlier, lambda it: it.to(dtype))) == list(later)


def test_noise_in_the_last_bit_differs_because_a_load_computes_nothing():
    tensors = weights()
    assert differing(sample(tensors), tensors | {"w2": tensors["w2"].nextafter(torch.ones(()))}) == ["w2"]


@pytest.mark.parametrize(
    "view", [lambda it: it.T, lambda it: it[3:], lambda it: it[:, 1::3], lambda it: it[0].expand(9, -1)]
)
def test_the_layout_in_memory_does_not_matter(view):
    views = mapped(weights(), view)
    assert sample(views) == sample(mapped(views, lambda it: it.clone(memory_format=torch.contiguous_format)))


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.int64, torch.uint8, torch.complex64, torch.float8_e4m3fn]
)
@pytest.mark.parametrize("shape", [(), (30, 20)])
def test_other_types(dtype, shape):
    ones, zeros = ({"x": torch.full(shape, value).to(dtype).t()} for value in (1.0, 0.0))
    assert (differing(sample(ones), ones), differing(sample(ones), zeros)) == ([], ["x"])


def test_a_counter_is_not_taken_for_a_cast():
    assert differing(sample({"n": torch.tensor(1001)}), {"n": torch.tensor(1000)}) == ["n"]


def test_tensors_without_values_are_left_out():
    freed = torch.ones(100)[10:]
    freed.untyped_storage().resize_(0)
    tensors = [torch.empty(0), torch.ones(3, device="meta"), torch.eye(3).to_sparse(), freed]
    assert not sample(dict(zip("abcde", [*tensors, torch.nn.UninitializedParameter()], strict=True)))


SHARDED = """
import os, torch, deepspeed, torch.distributed as dist
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from ciuic_hook.shared.verification.tensors import differing, local, sample
rank = int(os.environ["RANK"])
dist.init_process_group("gloo", "file://" + os.environ["CIUIC_RUN_DIR"] + "/store", rank=rank, world_size=2)
torch.manual_seed(0)
layer = torch.nn.Linear(33, 35)
whole = layer.weight.detach().clone()
deepspeed.zero.Init(module=layer, dtype=torch.float32, config_dict_or_path={"train_batch_size": 2})
rows = distribute_tensor(whole.clone(), init_device_mesh("cpu", (2,)), [Shard(0)])
for tensor, part in ((layer.weight, whole.flatten().chunk(2)[rank]), (rows, whole.chunk(2)[rank])):
    assert local(tensor).equal(part), (local(tensor).shape, part.shape)
    saved = sample({"w": tensor})
    assert not differing(saved, {"w": tensor})
    if rank == 0:
        assert not differing(saved, {"w": whole}) + differing(sample({"w": whole}), {"w": tensor})
    local(tensor).add_(1e-3)
    assert differing(saved, {"w": tensor}) == ["w"]
dist.barrier()
"""


@pytest.mark.train
def test_shards_of_zero3_and_dtensor(tmp_path, warm, corpus):
    benches(tmp_path, warm, corpus)().train(CIUIC_TEST_PROGRAM=SHARDED)
