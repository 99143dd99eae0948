"""What a job takes from the submitting shell, and what it is warned of losing."""

import json
import sys
from pathlib import Path

import pytest

from ciuic.cli.launch.recipe_warnings import doubts
from ciuic.config import ConfigError, load
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.messages import code_of
from ciuic.slurm import search_paths
from ciuic.slurm.submission.create import create_run
from ciuic.slurm.submission.dropped_variables import dropped_variable_warnings
from ciuic.slurm.submission.local_gpus import gpu_problems, gpu_variables
from ciuic.slurm.submission.request import build_request
from tests.trials import config_of

RECIPES = sorted((Path(__file__).parents[3] / "configs").glob("*.toml"))
REPORT = "import json, os; open(f\"seen-{os.environ['RANK']}\", 'w').write(json.dumps(dict(os.environ)))"


@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("4,5,7,6,1", ["4,5", "7,6"]),
        pytest.param("GPU-a,GPU-b,GPU-c,GPU-d", ["GPU-a,GPU-b", "GPU-c,GPU-d"], marks=pytest.mark.slow),
    ],
)
def test_a_local_run_keeps_the_gpus_of_the_shell_that_created_it(start, monkeypatch, visible, expected):
    """The attempt is submitted with another value, as a supervisor would."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")

    def as_supervisor(_):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
        monkeypatch.delenv("CUDA_DEVICE_ORDER")

    job = {"nodes": 2, "gpus_per_node": 2}
    config = config_of(command=[sys.executable, "-c", REPORT], job=job, node={"preflight": False})
    trial = start(config, as_supervisor)
    trial.end()
    seen = [json.loads((trial.run.path / f"seen-{rank}").read_text()) for rank in range(2)]
    assert sorted(one["CUDA_VISIBLE_DEVICES"] for one in seen) == expected
    assert {one["CUDA_DEVICE_ORDER"] for one in seen} == {"PCI_BUS_ID"}


@pytest.mark.parametrize("visible", ["4", "", "-1", "4,-1,5", "4,4"])
def test_a_local_run_that_needs_more_gpus_than_selected_is_refused(tmp_path, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    with pytest.raises(ConfigError) as refused:
        create_run(config_of(job={"gpus_per_node": 2}), tmp_path)
    assert [code_of(item.what) for item in refused.value.problems] == ["launch.too_few_visible_gpus"]
    assert not list(tmp_path.iterdir())


def test_the_selection_of_the_shell_concerns_only_local_gpu_runs():
    shell = {"CUDA_VISIBLE_DEVICES": "4"}
    assert gpu_variables(Job(executor="slurm", gpus_per_node=2), shell) == gpu_variables(Job(), shell) == {}
    assert not gpu_problems(Job(gpus_per_node=2), {})
    assert not gpu_problems(Job(gpus_per_node=2, environment={"CUDA_VISIBLE_DEVICES": "1,2"}), shell)


def test_a_run_stored_without_a_selection_keeps_the_gpus_of_its_executor(tmp_path):
    run, given = RunDir(path=tmp_path), {"CUDA_VISIBLE_DEVICES": "0,1"}
    run.search_paths.write_text('{"version": 1, "paths": {}}')
    assert search_paths.restored(run, Job(gpus_per_node=2), given) == given


def test_network_variables_that_slurm_drops_are_named():
    names = "NCCL_IB_HCA GLOO_SOCKET_IFNAME NCCL_DEBUG NCCL_ALGO NCCL_PROTO NCCL_HOME EDITOR"
    shell = dict.fromkeys(names.split(), "private")
    passed = {"export": ["NCCL_DEBUG"], "environment": {"NCCL_ALGO": "Ring", "X": "$NCCL_PROTO"}}
    (said,) = dropped_variable_warnings(Job(executor="slurm", **passed), shell)
    assert ": GLOO_SOCKET_IFNAME, NCCL_IB_HCA." in said
    assert "private" not in said
    assert not list(dropped_variable_warnings(Job(), shell))


def test_check_and_submit_warn_of_them(monkeypatch):
    monkeypatch.setenv("NCCL_IB_TIMEOUT", "22")
    assert any("NCCL_IB_TIMEOUT" in said for said in doubts(config_of(job={"executor": "slurm"})))


def test_every_gpu_recipe_asks_slurm_for_memory(tmp_path):
    settings = ["job.command=['any']", "run.epochs=0", "run.tokens=0", "run.steps=100000"]
    on_gpus = [config for path in RECIPES if (config := load(path, settings)).job.gpus_per_node]
    assert on_gpus
    for config in on_gpus:
        asked = build_request(RunDir(path=tmp_path), config, 1).slurm()["additional_parameters"]
        assert asked.get("mem") == "0", config.run.name
