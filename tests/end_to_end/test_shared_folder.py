"""Two live runs that save into one folder are warned, and go on."""

import sys

import pytest

from ciuic.formats.journal.warnings import Warned
from tests.harness.harness import Harness

SAVER = """
import gate, pathlib, sys

pathlib.Path(sys.argv[1], f"step-{sys.argv[2]}.json").write_text("{}")
gate.reach(0)
"""


def start(harness, folder, step, *settings):
    (harness.project / "train.py").write_text(SAVER)
    settings = (f"checkpoint.foreign_glob={folder}/step-*.json", *settings)
    return harness.run(sys.executable, "train.py", folder, step, settings=settings)


def warning(run):
    (found,) = run.wait(lambda: run.events(Warned), "the warning", 60)
    return found.reason


def test_each_run_is_warned_once_and_completes(harness):
    (out := harness.project / "out").mkdir()
    (harness.project / "link").symlink_to(out)
    gate = harness.gate(0)
    ahead = start(harness, "link", "2")
    harness.supervise()
    ahead.wait_at(gate)
    runs = [start(harness, "out", "1", "job.nodes=2"), ahead]
    for run, other in (runs, runs[::-1]):
        words = f"run {other.id} also saves into {out};"
        assert words in warning(run)
        assert words in run.status()["warning"]
        run.wait(lambda run=run: run.history().warnings_alerted, "the alert")
    gate.open()
    for run in runs:
        run.wait_for_end()
        assert len(run.events(Warned)) == 1
    assert sorted(path.name for path in out.iterdir()) == ["step-1.json", "step-2.json"]


@pytest.mark.slow
def test_a_resumed_loop_meets_a_run_of_another_root(harness, tmp_path):
    harness.add("snapshot_loop.py")
    gate = harness.gate(12, attempt=1)
    harness.gate(20)
    first = harness.run(sys.executable, "train.py")
    harness.supervise()
    first.wait_at(gate)
    harness.ciuic("cancel", first.id)
    with Harness(tmp_path / "other") as other:
        other.add("snapshot_loop.py")
        (other.project / "out").symlink_to(harness.project / "out")
        held = other.gate(3)
        second = other.run(sys.executable, "train.py")
        other.supervise()
        second.wait_at(held)
        assert not second.events(Warned)
        harness.ciuic("resume", first.id)
        assert str(first.directory.path) in warning(second)
        assert str(second.directory.path) in warning(first)
