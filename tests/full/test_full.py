"""The partition into shards, and the runner on a small project."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.full import environments, run
from tests.full.shards import RUNNERS, SHARDS, collects, shard_of, suites_of

ROOT = Path(__file__).parents[2]
FILES = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")]
PROJECT = {
    "test_module.py": "pytest.importorskip('absent_package')",
    "test_cases.py": """
@pytest.fixture
def tool(): pytest.skip("needs root")
def test_fixture(tool): pass
@pytest.mark.skipif(True, reason="needs tini")
def test_mark(): pass
def test_body(): pytest.skip("needs bindfs")
def test_gpu(): pytest.skip("FP8 needs compute capability 8.9")
@pytest.mark.xfail(strict=True)
def test_known(): assert False
@pytest.mark.slow
def test_of_another_shard(): assert False
""",
    "chaos/test_new.py": "def test_fast(): pass\n@pytest.mark.slow\ndef test_slow(): pass",
}


def test_no_test_uses_a_fixture_that_is_gone(collected):
    """Otherwise a slow test would show this only when its shard runs."""
    missing = [
        (item.nodeid, name)
        for item in collected
        for name in item.fixturenames
        if name != "request" and name not in item._fixtureinfo.name2fixturedefs
    ]
    assert not missing


@pytest.mark.parametrize("folder", ["full", *RUNNERS.values()])
def test_a_runner_starts_as_the_makefile_calls_it(folder):
    command = [sys.executable, "-P", f"tests/{folder}/run.py", "--help"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stdout.startswith("usage:"), done.stderr


def test_every_prefix_takes_a_file_and_is_listed_once():
    listed = [(shard.suite, prefix) for shard in SHARDS.values() for prefix in shard.prefixes]
    assert len(listed) == len(set(listed))
    for name, shard in SHARDS.items():
        taken = [path for path in FILES if collects(name, path)]
        for prefix in shard.prefixes:
            assert any(path.startswith(f"tests/{prefix}".partition("::")[0]) for path in taken), (
                name,
                prefix,
            )


@pytest.mark.parametrize(
    ("folder", "slow", "needs_site", "shards"),
    [
        ("new", False, False, ["default"]),
        ("new", True, False, ["other"]),
        ("ciuic_hook/resume", True, False, ["resume"]),
        ("driver", False, False, ["driver"]),
        ("hosts", True, False, ["hosts"]),
        ("kubernetes", True, False, ["kubernetes"]),
        ("cluster", True, True, ["site"]),
        ("cluster", True, False, ["cluster", "site"]),
    ],
)
def test_a_new_file_has_a_shard(folder, slow, needs_site, shards):
    path = f"tests/{folder}/test_new.py"
    assert [shard_of(suite, path) for suite in suites_of(path, slow=slow, needs_site=needs_site)] == shards


def test_every_python_that_tests_name_is_built_and_rebuilt_for_a_new_pin(tmp_path, monkeypatch):
    built, pins = [], tmp_path / "constraints.txt"
    monkeypatch.setattr(environments, "install", lambda home: (home.mkdir(), built.append(home.name)))
    monkeypatch.setattr(environments, "CONSTRAINTS", pins)
    pins.write_text("trl==1\nruff==1")
    named = {name for path in FILES for name in re.findall(r"CIUIC_\w+_PYTHON", (ROOT / path).read_text())}
    assert named <= set(environments.build(tmp_path))
    pins.write_text("trl==2\nruff==2")
    environments.build(tmp_path)
    assert built == [*environments.ENVIRONMENTS, "programs"]


@pytest.mark.parametrize("workers", ["-n0", "-n1"])
def test_avoidable_skips_fail_and_the_next_shard_still_runs(workers, tmp_path, monkeypatch, capfd):
    (tmp_path / "tests/chaos").mkdir(parents=True)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow\naddopts = -p xdist.plugin")
    for name, text in PROJECT.items():
        (tmp_path / "tests" / name).write_text(f"import pytest\n{text}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(environments, "ENVIRONMENTS", {})
    monkeypatch.setattr(run, "CHECKOUT", tmp_path)
    monkeypatch.setattr(run, "REPORTS", tmp_path)
    assert run.main(["--shard=default", "--shard=chaos", "--", workers, f"--basetemp={tmp_path}/t"]) == 1
    output = capfd.readouterr().out
    assert re.search(r"\ndefault +2 +4 +1 +\S+ +FAILED\nchaos +1 +0 +0 +\S+ +ok\n$", output), output
    assert re.search(r"needs bindfs .*\n.*apt-get install bindfs", output)
