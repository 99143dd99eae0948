"""What the commands that only read do not load."""

import subprocess
import sys

import pytest

from tests.supervisor.runs import bare_run

PROGRAM = """
import atexit, gc, inspect, sys, ciuic.cli.main
inspect.getsourcelines = None  # pydantic's `use_attribute_docstrings` parses the source of every section
atexit.register(lambda: print(gc.get_freeze_count(), *sys.modules, file=sys.stderr))
ciuic.cli.main.main()
"""
UNUSED = {
    "apprise",
    "deepspeed",
    "huggingface_hub",
    "numpy",
    "obstore",
    "prometheus_client",
    "requests",
    "ciuic.cli.launch.submission",
    "ssl",
    "submitit",
    "ciuic.supervisor.dashboard",
    "ciuic.supervisor.notify",
    "ciuic.supervisor.report",
    "ciuic.supervisor.service.daemon",
    "torch",
    "transformers",
    "watchdog",
}
UNUSED_BY_CHECK = {
    "ciuic.formats.journal",
    "ciuic.supervisor.core",
    "ciuic.supervisor.diagnose",
    "ciuic.supervisor.view",
}


@pytest.mark.parametrize("line", ["status", "status t-1", "explain t-1", "check recipe.toml"])
def test_a_command_loads_only_what_it_uses(root, tmp_path, monkeypatch, line):
    bare_run(root, "t-1")
    (tmp_path / "recipe.toml").write_text('[job]\nexecutor = "local"\ncommand = ["true"]\n')
    monkeypatch.setenv("CIUIC_ROOT", str(root.path))
    command = [sys.executable, "-P", "-c", PROGRAM, *line.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    frozen, *modules = done.stderr.splitlines()[-1].split()
    assert "ciuic.config" in modules
    assert not (UNUSED | UNUSED_BY_CHECK if line.startswith("check") else UNUSED).intersection(modules)
    assert int(frozen) > 10_000, "the interpreter collects the modules' objects at exit"
