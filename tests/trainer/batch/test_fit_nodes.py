"""`trainer fit` for recipes with several nodes: one rank stands for all."""

import json

import pytest
from typer.testing import CliRunner

from ciuic.cli.trainer.app import app
from ciuic.config import read_resolved
from ciuic.config.memory.estimate import estimate_memory
from ciuic.trainer.batch.fit import Trial, cache_file, try_size
from tests.gpu.device import ENVIRONMENT
from tests.matrix import cases
from tests.trainer.test_memory_estimate import SHARDED, WIDE, case

SETTINGS = {
    "zero-3": case(WIDE, stage=3, zero=SHARDED),
    "zero-2": case(WIDE),
    "muon": case(WIDE, optimizer={"name": "muon"}),
    "experts": case(WIDE, deepspeed={"expert_parallel": 2}),
}


def on_nodes(run, nodes):
    """The run's recipe, rewritten for so many nodes."""
    text = run.run.config.read_text().replace("\nnodes = 1\n", f"\nnodes = {nodes}\n")
    run.run.config.write_text(
        text.replace("\nglobal_batch_size = 4\n", f"\nglobal_batch_size = {4 * nodes}\n")
    )
    config = read_resolved(run.run.config)
    assert config.job.world_size == 2 * nodes
    return config


@pytest.mark.train
@pytest.mark.parametrize("name", cases(SETTINGS, default=["zero-3"]))
def test_a_trial_holds_the_share_of_one_rank_of_all_nodes(gpu_bench, monkeypatch, name):
    run = gpu_bench(**SETTINGS[name])
    one_node = estimate_memory(read_resolved(run.run.config)).device.total
    config = on_nodes(run, 16)
    for variable, value in ENVIRONMENT.items():
        monkeypatch.setenv(variable, value)
    trial = try_size(run.run.config, config, 1, 0)
    assert trial.fits
    assert trial.peak < 0.7 * one_node
    assert trial.peak == pytest.approx(estimate_memory(config).device.total, rel=0.2)


def test_the_answer_says_how_it_was_measured(bench, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(
        "ciuic.trainer.batch.fit.try_size", lambda *given: Trial(micro_batch=given[2], fits=True)
    )
    run = bench(batch={"global_batch_size": 4})
    command = ["fit", str(run.run.config)]
    assert json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)["method"] == "node"
    single, several = read_resolved(run.run.config), on_nodes(run, 16)
    assert "one rank standing for all 32 of 16 nodes" in CliRunner().invoke(app, command).stdout
    assert json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)["method"] == "one_rank"
    recomputed = single.model_copy(update={"memory": single.memory.model_copy(update={"recompute": "all"})})
    assert len({cache_file(config) for config in (single, several, recomputed)}) == 3
