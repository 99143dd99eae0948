"""Configuration, submission and data preparation have no English output outside the catalog."""

import ast
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic.config import ConfigError, parse
from ciuic.config.run_config import RunConfig
from tests.commands import run_ciuic

ROOT = Path(__file__).parents[1]
ENGLISH = re.compile(r"[a-z]{2,} [a-z]{2,} [a-z]{2,}")
# Commands stay what they are in every language.
COMMANDS = re.compile(r"`[^`]*`|pip install \S+|nothing to repeat")


def english(said: str) -> bool:
    """Whether an English sentence of ours is left in it."""
    return bool(ENGLISH.search(COMMANDS.sub("", said)))


# A folder stands for all modules below it.
PLACES = (
    "src/ciuic/config",
    "src/ciuic/config/models",
    "src/ciuic/cli/launch/app.py",
    "src/ciuic/cli/launch/plot.py",
    "src/ciuic/cli/launch/recipe_warnings.py",
    "src/ciuic/cli/launch/summary.py",
    "slurm/ciuic/slurm/scheduler/find.py",
    "slurm/ciuic/slurm/scheduler/queue.py",
    "slurm/ciuic/slurm/submission/create.py",
    "trainer/ciuic/trainer/batch/fit.py",
    "src/ciuic/cli/trainer",
    "trainer/ciuic/trainer/data/ingest",
    "trainer/ciuic/trainer/data/preparation",
)
# Said by the command line itself (help, wrong usage), or read by machines.
UNTOLD = {"Option", "Argument", "Typer", "BadParameter", "compile", "Field", "removesuffix"}


def sentences(path: Path) -> Iterator[str]:
    """English sentences in a module's strings, `X` in the place of what is put into them."""
    tree = ast.parse(path.read_text())
    skipped: set[int] = set()
    for node in ast.walk(tree):
        called = getattr(getattr(node, "func", None), "attr", "") or getattr(
            getattr(node, "func", None), "id", ""
        )
        if isinstance(node, ast.Call) and called in UNTOLD:
            skipped |= {id(inner) for inner in ast.walk(node)}
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            skipped.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):  # its pieces are no sentences of their own
            skipped |= {id(piece) for piece in node.values}
            skipped |= {id(inner) for value in node.values if getattr(value, "format_spec", None) for inner in ast.walk(value.format_spec)}  # fmt: skip
    for node in ast.walk(tree):
        if id(node) in skipped or not isinstance(node, ast.Constant | ast.JoinedStr):
            continue
        text = _filled(node)
        if english(text):
            yield text


def _filled(node: ast.expr) -> str:
    if isinstance(node, ast.JoinedStr):
        return "".join(_filled(value) if isinstance(value, ast.Constant) else "X" for value in node.values)
    return node.value if isinstance(node.value, str) else ""


@pytest.mark.parametrize("place", PLACES)
def test_no_sentence_bypasses_the_catalog(place) -> None:
    path = ROOT / place
    modules = sorted(path.rglob("*.py")) if path.is_dir() else [path]
    assert [f"{module.name}: {text}" for module in modules for text in sentences(module)] == []


def _wrong_values() -> Iterator[tuple[str, str, object]]:
    for section, field in RunConfig.model_fields.items():
        for key in field.annotation.model_fields:
            for value in ("?!", -1e9, 1.5, True, [], {"a": 1}, float("inf")):
                yield section, key, value


def test_what_pydantic_has_against_a_value_is_said_in_chinese() -> None:
    """Every key of the configuration with values of the wrong kind or size."""
    found = set()
    for section, key, value in _wrong_values():
        try:
            parse({section: {key: value}}, source="r", bases=(), only=frozenset({section}))
        except ConfigError as error:
            lines = error.told("zh").splitlines()[1:]
            found |= {line for line in lines if english(line)}
    assert found == set()


def ciuic(*arguments, **environment) -> subprocess.CompletedProcess:
    return run_ciuic(*map(str, arguments), env=os.environ | environment)


def test_the_commands_speak_the_language_that_is_asked_for(tmp_path) -> None:
    recipe = tmp_path / "bad.toml"
    recipe.write_text('[run]\nsteps = 5\n[job]\nnodes = 0\ncommand = ["true"]\n')
    assert (
        f"{recipe}：1 个问题\n  job.nodes：现为 0；应大于或等于 1\n"
        == ciuic("check", recipe, "--lang", "zh").stderr
    )
    assert "：1 个问题" in ciuic("submit", recipe, "--root", tmp_path, CIUIC_LANG="zh").stderr
    assert ": 1 problem\n" in ciuic("check", recipe, "--lang", "en", CIUIC_LANG="zh").stderr
    told = ciuic("trainer", "fit", recipe, "--set", "job.nodes=1", "--lang", "zh")
    assert (told.returncode, told.stderr) == (
        78,
        "fit：[job] command 运行的是自定义脚本；只能测量内置训练器\n",
    )
    tuned = ciuic("tune", "--explain", "--lang", "zh").stdout
    assert tuned.startswith("网络：")
    assert not english(tuned)
