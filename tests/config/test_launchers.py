"""How a custom command is started: launchers, the working directory, and changes to them on resume."""

import json
import shlex
from pathlib import Path

import pytest

from ciuic.config import ConfigError, RunConfig, dump, load, parse, read_resolved
from ciuic.config.amend import amended, expanded
from ciuic.config.launch_problems import launcher_problems
from ciuic.config.launchers import launcher_variables
from ciuic.messages import code_of


def configured(folder: Path, command: str, **job) -> RunConfig:
    settings = {
        "job": {"command": shlex.split(command), "workdir": ".", "nodes": 2, "executor": "slurm", **job}
    }
    return parse(settings, source="test", bases=[folder])


MODES = {
    "node": [
        "/opt/env/bin/torchrun --nproc_per_node 2 train.py",
        "python3.11 -u -W ignore -m torch.distributed.launch train.py",
        "accelerate launch train.py",
        "deepspeed --no_ssh --hostfile hosts train.py",
        "llamafactory-cli train a.yaml",
        "swift sft --model m",
        "trl sft --config a.yaml",
        "env -u A B=1 nice -n 5 torchrun train.py",
        "uv run --with deepspeed accelerate launch train.py",
        "conda run -n torch --no-capture-output python -m torch.distributed.run train.py",
        "apptainer exec --nv -B /a:/a image.sif bash -lc 'cd /a && torchrun train.py'",
        "bash -c 'exec torchrun --nnodes $WORLD_SIZE --node_rank $RANK --master_addr $MASTER_ADDR train.py'",
    ],
    "once": ["srun python train.py", "mpirun -np 4 python train.py", "deepspeed -H hosts train.py"],
    "rank": [
        "python train.py --launcher torchrun --deepspeed ds.json",
        "python -m trl.scripts.sft",
        "conda run -n deepspeed python train.py",
        "uv run --extra deepspeed train.py --strategy deepspeed",
        "apptainer exec --nv /images/deepspeed python train.py",
        "bash -c 'uv pip install deepspeed; echo torchrun; python train.py'",
        "swift export",
        "bash missing.sh",
    ],
}


@pytest.mark.parametrize(("mode", "command"), [(mode, text) for mode in MODES for text in MODES[mode]])
def test_the_launcher_in_a_command_decides_the_mode(tmp_path, mode, command) -> None:
    assert configured(tmp_path, command).job.launch_mode == mode


@pytest.mark.parametrize(
    ("mode", "script"),
    [
        ("node", "# don't\nA=1 \\\n  torchrun \\\n  train.py 2>&1 | tee log\n"),
        ("node", "\ufeff#!/bin/bash\r\nif true; then\r\n  torchrun a.py\r\nfi\r\n"),
        ("node", 'export LAUNCHER="accelerate launch \\\n --x 1"\nCMD="$LAUNCHER a.py"\nbash -c "$CMD"\n'),
        ("node", 'cmd=(\n torchrun\n train.py\n)\n"${cmd[@]}"\n'),
        ("node", 'run="deepspeed a.py"\necho ${run}\neval ${run}\n'),
        ("node", '"${PYTHON:-python}" -m torch.distributed.run a.py\n'),
        ("node", 'source "$(dirname "$0")/inner.sh"\n'),
        ("node", 'exec "$@"\n'),
        ("once", "srun bash inner.sh\n"),
        ("rank", "# torchrun a.py\necho 'use\ntorchrun'\ncat <<EOF\ntorchrun a.py\nEOF\npython a.py\n"),
        ("rank", 'if [ -z "$LOCAL_RANK" ]; then torchrun a.py; else python a.py; fi\n'),
        ("rank", "bash run.sh\n" * 100),
        ("rank", "case $1 in\n  deepspeed) python a.py ;;\nesac\n"),
    ],
)
def test_a_launcher_is_found_in_a_shell_script(tmp_path, mode, script) -> None:
    (tmp_path / "run.sh").write_bytes(script.encode())
    (tmp_path / "inner.sh").write_text("torchrun train.py\n")
    assert configured(tmp_path, "bash -eo pipefail run.sh torchrun a.py").job.launch_mode == mode


@pytest.mark.parametrize(
    ("command", "job", "expected"),
    [
        ("torchrun --standalone a.py", {}, [("torchrun_alone", True)]),
        ("torchrun --nnodes=3 a.py", {}, [("torchrun_alone", True)]),
        ("torchrun --master-addr localhost a.py", {}, [("torchrun_alone", True)]),
        ("torchrun --standalone a.py", {"nodes": 1}, []),
        ("torchrun --nproc_per_node 2 a.py --standalone", {"ranks_per_node": 2}, []),
        ("torchrun --nproc_per_node 4 a.py", {"ranks_per_node": 2}, [("own_count", False)]),
        ("torchrun a.py", {"ranks_per_node": 2, "launch": "rank"}, [("started_twice", False)]),
        ("srun torchrun a.py", {"ranks_per_node": 2}, [("started_twice", False)]),
        ("bash -c 'torchrun --master_addr ${MASTER_ADDR:-localhost} a.py'", {}, []),
        ("deepspeed a.py", {}, [("deepspeed_alone", True)]),
        ("accelerate launch --multi_gpu a.py", {}, [("accelerate_alone", True)]),
        ("bash -c 'accelerate launch --multi_gpu --machine_rank $RANK a.py'", {}, []),
    ],
)
def test_calls_that_do_not_fit_the_job_are_reported(tmp_path, command, job, expected) -> None:
    problems = launcher_problems(configured(tmp_path, command, **job).job)
    found = [(code_of(text.args["what"]).removeprefix("launchers."), certain) for text, certain in problems]
    assert found == expected


def test_launchers_are_told_the_shape_of_the_job(tmp_path) -> None:
    def told(command: str) -> dict[str, str]:
        return launcher_variables(configured(tmp_path, command, ranks_per_node=8).job, 1, "n1", 7)

    shape = {"NPROC_PER_NODE": "8", "NNODES": "2", "NODE_RANK": "1", "MASTER_ADDR": "n1", "MASTER_PORT": "7"}
    assert told("swift sft") == shape
    assert told("torchrun a.py") == shape | {f"PET_{name}": value for name, value in shape.items()}
    assert "PET_NNODES" not in told("torchrun --standalone a.py")  # it would wait for the other node forever


@pytest.mark.parametrize(
    ("job", "where"),
    [
        ({"command": ["python train.py"]}, "job.command"),
        ({"command": ["/bin/sh run.sh", "-x"]}, "job.command"),
        ({"command": ["A=1", "python"]}, "job.command"),
        ({"command": [""]}, "job.command"),
        ({"command": ["true"], "workdir": "missing"}, "job.workdir"),
        ({"command": ["srun", "a"], "executor": "slurm", "image": "/a.sqsh"}, "job.image"),
        ({}, "run.steps"),
    ],
)
def test_what_cannot_start_is_refused(tmp_path, job, where) -> None:
    with pytest.raises(ConfigError) as error:
        parse({"job": job}, source="test", bases=[tmp_path])
    assert where in [problem.where for problem in error.value.problems]


def test_a_workdir_is_relative_to_the_recipe_and_keeps_the_arguments(tmp_path, monkeypatch) -> None:
    (tmp_path / "my project").mkdir()
    for name in ("train.py", "my project/run it"):
        (tmp_path / name).touch()
    command = ["./run it", "train.py", "$HOME/data", "~/data"]
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'[job]\ncommand = {json.dumps(command)}\nworkdir = "my project"\n')
    monkeypatch.chdir("/")
    job = load(recipe).job
    assert (job.workdir, job.command) == (str(tmp_path / "my project"), command)


def test_a_relative_path_that_is_not_rewritten_gets_a_warning(tmp_path) -> None:
    (tmp_path / "a.yaml").touch()
    warnings = []
    job = {"command": ["true", "--a", "a.yaml", "--b=a.yaml"]}
    parse({"job": job}, source="test", bases=[tmp_path], warn=warnings.append)
    assert [code_of(problem.what) for problem in warnings] == ["launchers.relative_argument"]


def resumed(config: RunConfig, *overrides: str) -> RunConfig:
    return amended(config, expanded(config, overrides, source="test"), source="test", saved=None)[0]


def test_resume_chooses_the_mode_again_unless_it_was_set(tmp_path) -> None:
    torchrun = 'job.command=["torchrun", "a.py"]'
    assert resumed(configured(tmp_path, "python a.py"), torchrun).job.launch_mode == "node"
    assert (
        resumed(configured(tmp_path, "python a.py", launch="node"), "job.nodes=3").job.launch_mode == "node"
    )
    single = configured(tmp_path, "python a.py", launch="once", nodes=1)
    assert resumed(single, torchrun).job.launch_mode == "once"
    assert resumed(single, "job.nodes=2").job.launch_mode == "rank"


def test_resume_anchors_and_checks_a_workdir(tmp_path, monkeypatch) -> None:
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path)
    config = configured(tmp_path, "true")
    assert resumed(config, "job.workdir=other").job.workdir == str(tmp_path / "other")
    with pytest.raises(ConfigError, match="not a directory"):
        resumed(config, "job.workdir=missing")


def test_resume_stores_no_secret(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "swordfish")
    config = configured(tmp_path, "true", inherit_environment=True)
    assert resumed(config, 'job.command=["a", "--token", "swordfish"]').job.command[2] == "{secret:HF_TOKEN}"
    for override in ('job.command=["a", "--token", "letmein"]', "job.environment.HF_TOKEN=letmein"):
        with pytest.raises(ConfigError, match="contains a secret"):
            resumed(config, override)


def test_a_run_stored_without_a_mode_keeps_starting_once_per_rank(tmp_path) -> None:
    path = tmp_path / "run.toml"
    path.write_text('[run]\nsteps = 5\n[job]\ncommand = ["torchrun", "a.py"]\n')
    path.write_text(dump(resumed(read_resolved(path), "run.steps=9")))
    assert read_resolved(path).job.launch_mode == "rank"
