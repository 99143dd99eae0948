"""A configuration that a release pickled can still be used."""

import pickle

import pytest

from contract.config import load
from tests.compat.installation import Released
from tests.compat.public_names import RELEASES


@pytest.mark.parametrize("release", RELEASES)
def test_added_settings_get_their_defaults(tmp_path, release):
    recipe = tmp_path / "job.toml"
    recipe.write_text('run.steps = 1\njob.command = ["true"]')
    script = (
        "import pathlib, pickle, sys; from contract.config import load;"
        "print(pickle.dumps(load(pathlib.Path(sys.argv[1]))).hex())"
    )
    stored = pickle.loads(bytes.fromhex(Released(tmp_path, release).run("-c", script, recipe)))
    assert stored.model_dump() == load(recipe).model_dump()
