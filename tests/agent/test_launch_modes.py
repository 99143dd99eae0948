"""How often a custom script is started, where, and with which variables."""

import json
import os
import subprocess
import sys

import pytest

from ciuic.agent.command.command_environment import for_rank
from ciuic.agent.command.setup_lines import with_setup
from ciuic.agent.workers.environment import Placement
from ciuic.config.sections.job import Job
from tests.agent.launchers import exits_of
from tests.trials import config_of

DUMP = "import json, os, sys; json.dump([dict(os.environ), sys.argv[1:]], open(f'{os.getpid()}.json', 'w'))"


def starts(start, folder, *arguments, **job):
    command = [sys.executable, "-c", DUMP, *arguments]
    trial = start(
        config_of(command=command, job={"nodes": 2, "ranks_per_node": 2, "workdir": str(folder), **job})
    )
    assert trial.end().exit == "0", trial.log()
    return trial, [json.loads(path.read_text()) for path in folder.glob("*.json")]


@pytest.mark.slow
def test_node_mode_tells_a_launcher_on_each_node_the_shape_of_the_job(start, tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    _, found = starts(start, tmp_path, launch="node")
    names = (
        "RANK",
        "NODE_RANK",
        "PET_NODE_RANK",
        "WORLD_SIZE",
        "PET_NNODES",
        "LOCAL_RANK",
        "OMP_NUM_THREADS",
    )
    assert sorted([one.get(name) for name in names] for one, _ in found) == [
        [node, node, node, "2", "2", None, None] for node in "01"
    ]
    assert len({one["PET_MASTER_PORT"] for one, _ in found}) == 1


def test_once_mode_starts_one_command_after_its_setup_and_the_other_agent_follows(start, tmp_path):
    setup = ["export PYTHONPATH=/mine", "export SEEN=$#"]
    trial, [(environment, arguments)] = starts(start, tmp_path, "a b", "`false`;", launch="once", setup=setup)
    assert arguments == ["a b", "`false`;"]
    assert not {
        "RANK",
        "WORLD_SIZE",
        "MASTER_PORT",
        "CIUIC_PAGE",
        "DS_ACCELERATOR",
    } & environment.keys() - set(os.environ)
    hook, mine = environment["PYTHONPATH"].split(":")
    assert ("hook" in hook, mine, environment["SEEN"]) == (True, "/mine", "0")
    assert not os.path.exists(os.path.dirname(hook))  # noqa: PTH110, PTH120
    assert [(one.node, one.code) for one in exits_of(trial)] == [("0", 0)]
    assert trial.beat("1").workers == ()


@pytest.mark.quick
def test_a_failing_setup_line_fails_the_start():
    done = subprocess.run(
        with_setup(["true", "cd /none"], ["echo", "ran"]), capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.endswith("job.setup: exit code 1 from: cd /none\n")


@pytest.mark.quick
def test_setup_lines_can_call_module_and_conda_activate(tmp_path):
    (tmp_path / "init").mkdir()
    (tmp_path / "init/bash").write_text('module() { export LOADED="$2"; }')
    (tmp_path / "conda").write_text('#!/bin/sh\n[ "$2" = hook ] && echo \'conda() { export ACTIVE="$2"; }\'')
    (tmp_path / "conda").chmod(0o755)
    command = with_setup(["module load cuda", "conda activate llm"], ["printenv", "LOADED", "ACTIVE"])
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "MODULESHOME": str(tmp_path)}
    assert subprocess.check_output(command, env=environment, text=True) == "cuda\nllm\n"


@pytest.mark.quick
def test_a_rank_gets_its_own_slurm_variables():
    place = Placement(
        run_dir="/runs/x", attempt=1, generation=1, node="c", node_rank=1, nodes=2, local_rank=3, local_world=4,
        master="m", port=1, page="/p",
    )  # fmt: skip
    agent = {"SLURM_PROCID": "2", "SLURM_LOCALID": "0", "SLURM_NTASKS": "3", "SLURM_NODELIST": "[a-c]"}
    found = for_rank(Job(executor="slurm", spare_nodes=1), agent, place, ["b", "c"])
    names = ("PROCID", "LOCALID", "NTASKS", "NTASKS_PER_NODE", "NODEID", "NNODES", "NODELIST")
    assert [found[f"SLURM_{name}"] for name in names] == ["7", "3", "8", "4", "1", "2", "b,c"]
    assert [found[name] for name in ("GROUP_RANK", "NODE_RANK", "TORCHELASTIC_RUN_ID")] == ["1", "1", "x"]
    assert "SLURM_NTASKS" not in for_rank(Job(), {}, place, ["b", "c"])
