"""The default length of a profile depends on the device."""

import pytest

from ciuic import config as configuration


@pytest.mark.parametrize(
    ("gpus", "given", "steps"), [(0, {}, 3), (1, {}, 1), (1, {"steps": 3}, 3), (1, {"ranks": [0]}, 1)]
)
def test_gpus_profile_one_step_unless_told_otherwise(tmp_path, corpus, gpus, given, steps):
    recipe = {
        "run": {"steps": 8},
        "job": {"gpus_per_node": gpus, "ranks_per_node": 1},
        "data": {"path": str(corpus)},
        "profile": given,
    }
    stored = tmp_path / "run.toml"
    stored.write_text(configuration.dump(configuration.parse(recipe, source="recipe", bases=[tmp_path])))
    assert configuration.read_resolved(stored).profile.steps == steps
