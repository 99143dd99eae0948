"""What `check` says about job.min_nodes."""

import json

import pytest

from ciuic.agent.startup.preflight_child import capacities
from ciuic.node.preflight import Figures
from tests.commands import run_ciuic

RECIPE = """
[run]
steps = 10
[job]
executor = "slurm"
nodes = 8
min_nodes = 2
gpus_per_node = 8
ranks_per_node = 8
gpu_memory_gib = 80
[model]
preset = "v2-lite"
[batch]
global_batch_size = 256
micro_batch_size = 2
sequence_length = 4096
[memory]
recompute = "all"
loss_chunk_tokens = 1024
[deepspeed]
zero_stage = 3
"""


@pytest.fixture
def check(tmp_path, corpus):
    path = tmp_path / "recipe.toml"
    path.write_text(f"{RECIPE}[data]\npath = {json.dumps(str(corpus))}\n")
    return lambda *settings: run_ciuic("check", str(path), *(f"--set={item}" for item in settings))


def test_the_possible_sizes_are_listed(check):
    done = check()
    assert "can continue on 2-7 of 8 nodes with micro-batch 2" in done.stdout
    assert "job.min_nodes" not in done.stderr
    said = check("deepspeed.expert_parallel=16").stdout
    assert "can continue on 6, 4, 2 of 8 nodes" in said
    assert (
        "not on 7 nodes: the number of ranks (56) is not a multiple of deepspeed.expert_parallel (16)" in said
    )


@pytest.mark.parametrize(
    ("setting", "code", "words"),
    [
        ("job.min_nodes=9", 78, "9 is more than job.nodes (8)"),
        ("job.min_nodes=-1", 78, "0"),
        ('job.command=["true"]', 0, "no effect on a custom command"),
        ("job.min_nodes=8", 0, "has no effect"),
        ("deepspeed.expert_parallel=64", 0, "cannot continue on fewer nodes: not on 7 nodes"),
    ],
)
def test_a_setting_that_cannot_work_is_named(check, setting, code, words):
    done = check(setting)
    assert done.returncode == code, done.stderr
    assert any("min_nodes" in line and words in line for line in done.stderr.splitlines()), done.stderr


def test_agents_report_their_smallest_gpu_and_their_memory_limit():
    gpus = [{"memory_total_mib": 81_920}, {"memory_total_mib": 40_960}, {}]
    seen = Figures(gpus=gpus, memory=8 << 30, memory_limit=2 << 30)
    assert capacities(seen) == {"gpu_mib": 40_960, "host_mib": 2048}
    assert capacities(Figures()) == {}
