"""What a recipe gets for what it leaves unsaid."""

import pytest

from ciuic.cli.launch.settings import load_recipe
from ciuic.config import ConfigError
from ciuic.slurm.submission.create import create_run
from ciuic.supervisor.demo import starter


def test_a_local_starter_recipe_has_no_time_limit(tmp_path):
    starter.write(tmp_path / "job.toml", "local", ["true"])
    assert load_recipe(tmp_path / "job.toml").job.time_limit_min >= 365 * 24 * 60
    assert load_recipe(tmp_path / "job.toml", ["job.time_limit_min=30"]).job.time_limit_min == 30


@pytest.mark.parametrize(("value", "refused"), [("$ABSENT/out", True), ("${ABSENT:-x}/out", False)])
def test_a_job_does_not_start_with_a_variable_unexpanded(tmp_path, value, refused):
    (recipe := tmp_path / "job.toml").write_text(
        f'[job]\nexecutor = "local"\ncommand = ["true"]\nenvironment.OUT = "{value}"\n'
    )
    config = load_recipe(recipe)
    if refused:
        with pytest.raises(ConfigError, match="ABSENT is not set"):
            create_run(config, tmp_path / "runs")
    else:
        assert create_run(config, tmp_path / "runs").config.exists()
