"""Every benchmark starts by the command in its documentation, in a clean environment."""

import ast
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
SCRIPTS = sorted(
    str(path.relative_to(ROOT)) for path in ROOT.glob("benchmarks/**/*.py") if "argparse" in path.read_text()
)
OUR_PACKAGES = ("tests", "ciuic", "ciuic_hook")
PAGES = ("README.md", "docs/benchmarks.md", "Makefile")
# A whole benchmark takes minutes: stop once the script has parsed its arguments.
STOP_AFTER_PARSING = """
import argparse, os
parse = argparse.ArgumentParser.parse_args
def parse_and_stop(parser, *arguments):
    parse(parser, *arguments)
    for other in {others!r}:
        parse(parser, other)
    print("started", flush=True)
    os._exit(0)
argparse.ArgumentParser.parse_args = parse_and_stop
"""


def documented(script):
    """The argument lists that the pages give for this script, else those of its docstring."""
    pattern = rf"python -P {re.escape(script)}([^`#\[\n]*)"
    found = re.findall(pattern, "\n".join((ROOT / page).read_text() for page in PAGES))
    found = found or re.findall(pattern, ast.get_docstring(ast.parse((ROOT / script).read_text())))
    return [shlex.split(arguments) for arguments in found]


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_benchmark_starts_as_documented(script, tmp_path):
    first, *others = documented(script)
    (tmp_path / "sitecustomize.py").write_text(STOP_AFTER_PARSING.format(others=others))
    done = subprocess.run(
        [sys.executable, "-P", script, *first],
        cwd=ROOT,
        env={"PATH": os.defpath, "HOME": str(tmp_path), "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["started"]), done.stderr


def test_every_benchmark_that_the_pages_name_is_started():
    text = "\n".join((ROOT / page).read_text() for page in PAGES)
    named = set(re.findall(r"python -P (benchmarks/\S+\.py)", text))
    assert named
    assert named <= set(SCRIPTS)


def test_what_the_benchmarks_import_after_their_start_exists(warm, tmp_path):
    imports = {
        ast.unparse(node)
        for path in ROOT.glob("benchmarks/**/*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module.startswith(OUR_PACKAGES)
    }
    assert imports
    warm.python("\n".join(sorted(imports)), tmp_path / "log")
