"""Warnings about a custom script's command."""

import pytest

from ciuic.cli.launch.recipe_warnings import missing_files
from ciuic.config.sections.job import Job

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("module", "on_path", "warned"),
    [("trainer.run", False, True), ("trainer", True, False), ("pip", False, False)],
)
def test_a_module_that_the_workers_will_not_see(tmp_path, monkeypatch, module, on_path, warned):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    (tmp_path / "trainer").mkdir()
    job = Job(
        command=["env", "python", "-m", module], environment={"PYTHONPATH": str(tmp_path)} if on_path else {}
    )
    assert ["job.environment.PYTHONPATH" in line for line in missing_files(job)] == [True] * warned
