"""Loading a checkpoint executes no code."""

import os
import pickle
from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
import torch
import xxhash
from deepspeed.runtime.zero.config import ZeroStageEnum

from ciuic.formats.checkpoints import manifest
from ciuic.trainer.export import export
from ciuic.trainer.runtime.errors import ReadError
from ciuic.trainer.runtime.safe_load import TRUSTED_CLASSES, UnsafeFileError, safe_load
from ciuic_hook.shared.training.global_generators import random_state, set_random_state


class Call:
    """Calls a function when it is unpickled."""

    def __init__(self, function, *arguments):
        self.reduced = (function, arguments)

    def __reduce__(self):
        return self.reduced


@pytest.mark.parametrize("protocol", [2, pickle.HIGHEST_PROTOCOL])
@pytest.mark.parametrize("zipped", [True, False])
def test_a_file_cannot_call_a_function(tmp_path, protocol, zipped):
    path, mark = tmp_path / "state.pt", tmp_path / "executed"
    state = {"weight": torch.ones(2), "extra": Call(os.mkdir, str(mark))}
    torch.save(state, path, pickle_protocol=protocol, _use_new_zipfile_serialization=zipped)
    with pytest.raises(UnsafeFileError, match=r"state\.pt was not loaded"):
        safe_load(path)
    assert not mark.exists()


@pytest.mark.parametrize("value", [np.array([1], dtype=object), np.zeros(1, dtype=[("a", "i4")])])
def test_arrays_of_objects_and_records_are_refused(tmp_path, value):
    torch.save(value, tmp_path / "state.pt")
    with pytest.raises(UnsafeFileError):
        safe_load(tmp_path / "state.pt")


def test_numbers_of_numpy_keep_their_values(tmp_path):
    table = np.arange(6, dtype=">i4").reshape(2, 3).T
    torch.save([np.float64(0.1), np.bool_(True), table], tmp_path / "state.pt")
    assert safe_load(tmp_path / "state.pt") == [0.1, True, table.tolist()]


def test_the_generator_of_numpy_continues(tmp_path):
    torch.save({**random_state(), "cuda": None}, tmp_path / "state.pt")
    expected = np.random.rand(700).tolist()  # noqa: NPY002
    set_random_state(safe_load(tmp_path / "state.pt"))
    assert np.random.rand(700).tolist() == expected  # noqa: NPY002


def test_a_refused_class_is_named_and_can_be_trusted(tmp_path, monkeypatch):
    path = tmp_path / "state.pt"
    torch.save(Fraction(1, 3), path)
    with pytest.raises(UnsafeFileError, match=rf"fractions\.Fraction.*{TRUSTED_CLASSES}"):
        safe_load(path)
    with monkeypatch.context() as patch:
        patch.setenv(TRUSTED_CLASSES, "other.Name, fractions.Fraction")
        assert safe_load(path) == Fraction(1, 3)
    with pytest.raises(UnsafeFileError):
        safe_load(path)


@pytest.mark.parametrize(
    "stage",
    [Call(getattr, ZeroStageEnum, "gradients"), Call(ZeroStageEnum, 2)],
    ids=["Python 3.11.2", "Python 3.11.7"],
)
def test_an_enum_loads_whichever_python_saved_it(tmp_path, stage):
    torch.save({"zero_stage": stage}, tmp_path / "state.pt")
    assert safe_load(tmp_path / "state.pt")["zero_stage"] is ZeroStageEnum.gradients


@pytest.mark.parametrize(
    "arguments",
    [(ZeroStageEnum, "__new__"), (ZeroStageEnum, []), (ZeroStageEnum.gradients, "weights"), ("", "join"), ()],
)
def test_a_file_cannot_read_other_attributes(tmp_path, arguments):
    torch.save(Call(getattr, *arguments), tmp_path / "state.pt")
    with pytest.raises(UnsafeFileError):
        safe_load(tmp_path / "state.pt")


def _plant(checkpoint, name, call):
    """Add the call to one file, with checksums that match, as whoever can write to a replica could."""
    path, listing = checkpoint / name, checkpoint / manifest.NAME
    torch.save(torch.load(path, weights_only=False) | {"extra": call}, path)
    found, data = manifest.decode(listing.read_bytes()), path.read_bytes()
    planted = manifest.Shard(path=name, size=len(data), xxh3=xxhash.xxh3_64_hexdigest(data))
    shards = tuple(planted if shard.path == name else shard for shard in found.shards)
    listing.write_bytes(replace(found, shards=shards).encode())


@pytest.mark.train
@pytest.mark.parametrize(
    "name",
    [
        "mp_rank_00_model_states.pt",
        pytest.param("rank-00000.pt", marks=pytest.mark.slow),
        pytest.param("*zero_pp_rank_0_mp_rank_00_optim_states.pt", marks=pytest.mark.slow),
    ],
)
def test_neither_resume_nor_export_executes_a_checkpoint(bench, tmp_path, name):
    run, mark = bench(world_size=1, run={"steps": 3}), tmp_path / "executed"
    run.train()
    (path,) = run.run.checkpoint(3, 1, 1).glob(name)
    _plant(path.parent, path.name, Call(os.mkdir, str(mark)))
    run.run.config.write_text(run.run.config.read_text().replace("\nsteps = 3\n", "\nsteps = 4\n"))

    generation = run.start()
    assert generation.codes() == [1], generation.text()
    assert f"{path} was not loaded" in generation.text()
    with pytest.raises(ReadError, match="was not loaded"):
        export(run.run, step=-1, target=None, dtype="fp32")
    assert not mark.exists()
    assert path.exists()
