"""What a node does to a job from outside: logind empties /dev/shm, and the kernel kills for lack of memory."""

import shutil
from pathlib import Path

import pytest

from ciuic.agent.workers import progress_records
from ciuic.agent.workers.kept_files import KeptFiles
from ciuic.formats.layout import RunDir
from tests.agent.launchers import launcher_command, running
from tests.trials import config_of


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A rank's open progress record, and an agent that has seen it."""
    monkeypatch.setattr(progress_records, "_SHARED_MEMORY", tmp_path)
    run = RunDir(path=tmp_path / "run")
    page = progress_records.make_page_directory(run, 1, 1) / "n0-0"
    kept = KeptFiles(run, 1, "n0")
    with page.open("wb", buffering=0) as rank:
        assert not kept.restore(0.0, pytest.fail)
        yield kept, page, rank


def test_records_that_a_logout_has_removed_come_back_and_stay_live(node):
    kept, page, rank = node
    reinstalled = []
    for now in (1.0, 100.0):  # a second logout removes the links
        shutil.rmtree(page.parents[2])
        assert kept.restore(now, lambda: reinstalled.append(True))
        assert reinstalled.pop()
        rank.write(b"%d " % now)
        assert page.read_bytes().endswith(b"%d " % now)
        assert not kept.restore(now + 10, pytest.fail)


def test_a_record_that_the_program_removes_stays_removed(node):
    kept, page, _ = node
    page.unlink()
    for now in (1.0, 5.0, 9.0):
        assert not kept.restore(now, pytest.fail)
    shutil.rmtree(page.parents[2])
    assert kept.restore(10.0, lambda: None)
    assert not page.exists()


def oom_score(pid):
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def test_the_kernel_kills_workers_before_their_agent(start):
    trial = start(config_of("--step-s", "60"))
    assert oom_score(trial.at_step(0, 0).pid) > oom_score(trial.beat("0").pid)


def test_the_kernel_kills_a_launchers_ranks_before_their_agent(start, tmp_path):
    trial, pids = running(start, tmp_path, launcher_command(tmp_path))
    assert min(map(oom_score, pids)) > oom_score(trial.beat("0").pid)
