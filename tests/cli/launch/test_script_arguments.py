"""Telling a batch script from a recipe, and whose the words on its command line are."""

import shlex

import pytest

from ciuic.cli.launch.script_arguments import arranged, is_script

OWN = {"--set": True, "--root": True, "--lang": True, "--dry-run": False, "--help": False}


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("job.toml", b"#!/bin/bash\nsrun true\n", True),
        ("job", b"\xef\xbb\xbf#!/bin/bash\r\n#SBATCH -N2\r\nA=1\r\n", True),
        ("job", b"#!/bin/sh\n# caf\xe9\ncat <<EOF\n[job]\nEOF\n", True),
        ("job", "#SBATCH -N2\nsrun true\n".encode("utf-16"), True),
        ("job.sh", b"srun true\n", True),
        ("job.sh", b"#!/usr/bin/env -S ciuic submit\n[job]\nnodes = 1\n", False),
        ("recipe", b"#SBATCH -N2 was here\n[job]\nnodes =\n", False),
        ("recipe", b"", False),
    ],
)
def test_the_content_decides(tmp_path, name, content, expected):
    (tmp_path / name).write_bytes(content)
    assert is_script(tmp_path / name) == expected


@pytest.mark.parametrize(
    ("typed", "parsed"),
    [
        ("job a --lr 1 -x --help", "-- job a --lr 1 -x --help"),
        (
            "-p gpu --root r --hold job",
            "--sbatch-option=-p --sbatch-option=gpu --root r --sbatch-option=--hold -- job",
        ),
        ("-J job job", "--sbatch-option=-J --sbatch-option=job -- job"),
        ("job --lr 1 --set job.nodes=2 --dry-run", "--set job.nodes=2 --dry-run -- job --lr 1"),
        ("job --set lr=1 --set model.layers=2", "-- job --set lr=1 --set model.layers=2"),
        ("job a --root r", "--root r -- job a"),
        ("job --root data --lang de --lr 1", "-- job --root data --lang de --lr 1"),
        ("job -- --dry-run", "-- job --dry-run"),
        ("job a -- b", "-- job a -- b"),
        ("-- job --dry-run", "-- job --dry-run"),
        ("recipe.toml --set run.steps=1 --typo", "recipe.toml --set run.steps=1 --typo"),
        ("mistyped --lr 1 --lang zh", "--lang=zh -- mistyped"),
        ("--help", "--help"),
    ],
)
def test_words_go_to_their_owners(tmp_path, monkeypatch, typed, parsed):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job").write_text("#!/bin/sh\n")
    assert arranged(shlex.split(typed), OWN) == shlex.split(parsed)
