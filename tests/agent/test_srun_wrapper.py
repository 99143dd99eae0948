"""What the wrapper makes of a script's srun lines."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.agent.command import hook_shell
from ciuic.agent.command.sbatch import shim


def passed(folder: Path, line: str, *, usage: str = "--container-env") -> str:
    (folder / "srun").write_text(f'#!/bin/sh\n[ "$1" = --help ] && echo {usage} || echo "$@"\n')
    (folder / "srun").chmod(0o755)
    command = [sys.executable, "-I", "-S", shim.__file__, f"{folder}/.", os.devnull, "/hook", "srun"]
    done = subprocess.run(
        [*command, *line.split()], env={"PATH": str(folder)}, capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train -x 1", "--exclude=s train -x 1"),
        ("--overlap -l absent -r 1", "--overlap -l --exclude=s absent -r 1"),
        ("-J srun -x a -K1 train", "-J srun -K1 --exclude=a,s train"),
        ("--exclude a --exclusive train", "--exclusive --exclude=a,s train"),
        ("-lN1 -r1 train", "-l --nodes=1 --exclude=s,a,c train"),
        ("--relative=1 --mem 0 -- train", "--mem=0 --exclude=s,a -- train"),
    ],
)
def test_steps_stay_off_spares(tmp_path: Path, line: str, expected: str) -> None:
    assert passed(tmp_path, line) == line
    (tmp_path / "nodes.json").write_text(
        json.dumps({"members": ["a", "b", "c"], "spares": ["s"], "overlap": False})
    )
    assert passed(tmp_path, line) == expected


@pytest.mark.parametrize("own", ["", "--mem=1G", "--mem-per-cpu 1G"])
def test_a_step_shares_the_cores_and_the_memory_of_a_dead_one(tmp_path: Path, own: str) -> None:
    (tmp_path / "nodes.json").write_text(json.dumps({"members": ["a"], "spares": ["s"], "overlap": True}))
    assert passed(tmp_path, f"{own} train") == "--overlap --mem=0 --exclude=s train"


def test_pyxis_keeps_our_bash_env_if_it_can(tmp_path: Path) -> None:
    line = "--container-image=a --container-env=A --no-container-mount-home bash run.sh"
    assert passed(tmp_path, line).endswith("mount-home --container-env=A,BASH_ENV bash run.sh")
    assert passed(tmp_path, line, usage="old") == line


def test_our_bash_env_reads_the_images(tmp_path: Path) -> None:
    (tmp_path / "ours").write_text(hook_shell.TEXT)
    (tmp_path / "bashrc").write_text("FROM=image\n")
    (tmp_path / "environment").write_text(f"A=1\nBASH_ENV={tmp_path}/bashrc")
    variables = {"BASH_ENV": f"{tmp_path}/ours", "CIUIC_IMAGE_VARIABLES": f"{tmp_path}/environment"}
    script = "export PYTHONPATH=/own; echo $FROM; printenv PYTHONPATH"
    done = subprocess.run(
        ["/bin/bash", "-c", script],
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split() == ["image", f"{tmp_path}:/own"]
