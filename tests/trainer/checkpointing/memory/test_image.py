"""A snapshot's file is one that torch loads, however often it is refilled."""

import os
import zipfile
from collections import OrderedDict

import pytest
import torch

from ciuic.trainer.runtime.safe_load import safe_load
from ciuic_hook.shared.snapshots.image import Image

CPU = torch.device("cpu")


def fill(image, path, state):
    size = image.describe(state)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    for target, source in image.fill(descriptor):
        target.copy_(source)
    os.close(descriptor)
    assert path.stat().st_size == size


def state_at(step):
    generator = torch.Generator().manual_seed(step)
    weight = torch.randn(5, 7, generator=generator)
    module = OrderedDict(embedding=weight, head=weight.detach(), transposed=weight.t(), column=weight[:, 2])
    module._metadata = {"": {"version": 1}}
    types = (torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.int64, torch.bool, torch.uint8)
    return {
        "module": module,
        "types": [(weight * 9).abs().to(dtype) for dtype in types],
        "parameter": torch.nn.Parameter(weight + 1),
        "scalar": torch.tensor(float(step)),
        "empty": (torch.empty(0), torch.empty(3, 0, dtype=torch.bfloat16)),
        "plain": {"text": "步" * (step * 37 % 100), "shape": weight.shape, "none": None},
    }


def same(left, right):
    if isinstance(left, torch.Tensor):
        return (left.dtype, left.shape) == (right.dtype, right.shape) and left.float().equal(right.float())
    if isinstance(left, dict):
        return list(left) == list(right) and all(same(left[key], right[key]) for key in left)
    if type(left) in (list, tuple):
        return type(left) is type(right) and len(left) == len(right) and all(map(same, left, right))
    return left == right


@pytest.mark.parametrize("mapped", [False, True])
def test_two_files_take_turns_and_each_holds_its_own_step(tmp_path, mapped):
    image, paths = Image(CPU), [tmp_path / "even", tmp_path / "odd"]
    for step in range(6):
        fill(image, paths[step % 2], state_at(step))
        assert image.fresh == (step < 2)
        for held in range(max(0, step - 1), step + 1):
            loaded = safe_load(paths[held % 2], mmap=mapped)
            assert same(loaded, state_at(held))
            assert loaded["module"]["head"].data_ptr() == loaded["module"]["embedding"].data_ptr()
            assert loaded["module"]._metadata == {"": {"version": 1}}


def test_a_state_that_grows_or_shrinks_gets_new_records(tmp_path):
    """An optimizer has no state before its first applied update."""
    image, path = Image(CPU), tmp_path / "file"
    for state in ({}, {"a": torch.ones(100_000), "b": torch.zeros(3)}, {"a": torch.full((9,), 2.0)}, {}):
        fill(image, path, state)
        assert same(torch.load(path), state)


@pytest.mark.parametrize("weights_only", [False, True])
def test_nothing_of_an_earlier_state_is_kept(tmp_path, weights_only):
    image, path, one, other = Image(CPU), tmp_path / "file", torch.rand(2, 3), torch.rand(2, 3)
    state = {"groups": [{"lr": 0}]}
    for tensors in ([one, one, other], [other, one, one], [one.t(), other], [one.t(), (9 * other).int()]):
        state["tensors"] = tensors
        state["groups"][0]["lr"] += 1
        fill(image, path, state)
        assert same(torch.load(path, weights_only=weights_only), state)


def test_a_state_that_changes_while_it_is_pickled_is_refused():
    sizes = iter((1, 2))

    class Growing:
        def __reduce__(self):
            return list, ([torch.ones(next(sizes))],)

    with pytest.raises(ValueError, match="other tensors"):
        Image(CPU).describe({"a": Growing()})


def test_the_archive_is_one_that_other_tools_can_list(tmp_path):
    fill(Image(CPU), tmp_path / "file", {"a": torch.ones(3)})
    with zipfile.ZipFile(tmp_path / "file") as archive:
        assert archive.read("archive/version") == b"3\n"
        assert archive.getinfo("archive/data/0").file_size == 12


def test_bytes_are_kept_as_they_are(tmp_path):
    image = Image(CPU)
    for data in (b"a long recipe", b"short"):
        fill(image, tmp_path / "file", data)
        assert (tmp_path / "file").read_bytes() == data


def test_a_tensor_that_its_numbers_do_not_describe_is_refused():
    class Scaled(torch.Tensor):
        pass

    with pytest.raises(TypeError, match="Scaled"):
        Image(CPU).describe({"a": torch.ones(2).as_subclass(Scaled)})


@pytest.mark.slow
def test_a_file_beyond_four_gigabytes(tmp_path):
    state = {"large": torch.ones(1, dtype=torch.uint8).expand(2**32 + 5), "after": torch.arange(4)}
    fill(Image(CPU), tmp_path / "file", state)
    loaded = safe_load(tmp_path / "file", mmap=True)
    assert loaded["large"][-1] == 1
    assert loaded["large"].shape == state["large"].shape
    assert loaded["after"].equal(state["after"])
    (tmp_path / "file").unlink()
