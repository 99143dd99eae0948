"""The first node's scan for a script's checkpoints on a shared file system."""

import os

import pytest

from contract.layout import RunDir
from slurm.agent.checkpoints.guardian import Guardian
from supervisor.adapters.readers.saves import SavesReader
from tests.slurm.conftest import config_of
from tests.waiting import wait_for

pytestmark = pytest.mark.quick


class Script:
    def __init__(self, folder):
        self.run, self.out, self.saves = RunDir(path=folder / "run"), folder / "out", 0
        self.run.path.mkdir()
        self.out.mkdir()
        config = config_of(job={"workdir": str(folder)}, checkpoint={"foreign_glob": "out/step-*.json"})
        self.guardian = Guardian(self.run, (1, 1), config, pytest.fail)
        assert self.guardian.prepare((1, 1))

    def save(self, step):
        """The step that the supervisor reads, once the save is recorded; None if it is unknown."""
        self.saves += 1
        path, reader = self.out / f"step-{step}.json", SavesReader(self.run)
        path.write_text(f'{{"save": {self.saves}}}'.ljust(2 << 20))  # small files are never linked
        os.utime(path, (2e9 + self.saves,) * 2)

        def recorded():
            self.guardian.watch()
            reader.refresh()
            return reader.entries[-1].files.get(path.name) == [path.stat().st_size, path.stat().st_mtime_ns]

        wait_for(recorded)
        found = reader.checkpoint()
        return found.step if found.step_known else None


@pytest.mark.parametrize(
    ("names", "steps"),
    [
        ([10, 20, 20, 30], [10, 20, 20, 30]),
        ([1, 1, 1, 1], [1, 1, None, None]),
        ([1, 2, 1, 2], [1, 2, None, None]),
    ],
    ids=["a step saved twice", "one name", "two slots"],
)
def test_a_names_number_is_the_step_unless_the_program_reuses_it(tmp_path, names, steps):
    script = Script(tmp_path)
    assert [script.save(name) for name in names] == steps


def test_after_a_name_was_written_twice_checkpoints_are_protected_by_copies(tmp_path):
    script = Script(tmp_path)
    links = []
    for step in (10, 20, 20, 30):
        script.save(step)
        links.append((script.out / f"step-{step}.json").stat().st_nlink)
    assert (links[1], links[3]) == (2, 1)


def test_a_scan_without_news_lists_the_records_once(tmp_path, monkeypatch):
    script, listed = Script(tmp_path), []
    script.save(10)
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(str(path)) or listdir(path))
    script.guardian.watch()
    assert listed.count(str(script.run.saves)) == 1
    assert not script.guardian.saving
