"""The first node's scan for a script's checkpoints on a shared file system."""

import os

import pytest

from ciuic.agent.command.checkpoints import scanner
from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.agent.command.checkpoints.trust import Finiteness
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.layout import RunDir
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic_hook.shared.saves.ledger import Kind, newest, of_kind, trusted_saves
from tests.trials import config_of
from tests.waiting import wait_for

pytestmark = pytest.mark.quick
SIZE = 1 << 20  # smaller files are never protected by links


class Script:
    def __init__(self, folder):
        self.run, self.out, self.saves = RunDir(path=folder / "run"), folder / "out", 0
        self.run.path.mkdir()
        self.out.mkdir()
        checkpoint = {"foreign_glob": "out/step-*.json", "resume_args": ["{checkpoint}"]}
        self.config = config = config_of(job={"workdir": str(folder)}, checkpoint=checkpoint)
        self.guardian = CheckpointProtector(self.run, (1, 1), config, pytest.fail)
        assert self.guardian.prepare((1, 1))
        self.run.attempt(1).path.mkdir(parents=True)
        self.run.attempt(1).go(1).touch()

    def touch(self, step):
        self.saves += 1
        os.utime(self.out / f"step-{step}.json", (4e9 + self.saves,) * 2)

    def save(self, step):
        """The step that the supervisor reads, once the save is recorded; None if it is unknown."""
        path, reader = self.out / f"step-{step}.json", SavesReader(self.run)
        path.write_text(f'{{"save": {self.saves}}}'.ljust(SIZE))
        self.touch(step)

        def recorded():
            self.guardian.watch()
            reader.refresh()
            return reader.entries[-1].files.get(path.name) == [path.stat().st_size, path.stat().st_mtime_ns]

        wait_for(recorded)
        found = reader.checkpoint()
        return found.step if found.step_known else None


@pytest.mark.parametrize(
    ("names", "steps"),
    [([10, 20, 30], [10, 20, 30]), ([1, 1, 1], [1, None, None]), ([1, 2, 1, 2], [1, 2, None, None])],
    ids=["new names", "one name", "two slots"],
)
def test_a_names_number_is_the_step_unless_the_program_reuses_it(tmp_path, names, steps):
    script = Script(tmp_path)
    assert [script.save(name) for name in names] == steps


@pytest.mark.parametrize("touched", [(10, 20, 30), (30, 20, 10), (20,), (30,)], ids=str)
@pytest.mark.parametrize("when", ["training", "node lost", "between jobs"])
def test_new_times_from_the_file_server_make_no_checkpoint_new(tmp_path, touched, when):
    script = Script(tmp_path)
    for step in (10, 20, 30):
        script.save(step)
    if when == "between jobs":
        script.guardian.leave()
    for step in touched:
        script.touch(step)
    if when == "training":
        script.guardian.watch()
    else:
        script.guardian = CheckpointProtector(script.run, (1, 1), script.config, pytest.fail)
        assert script.guardian.prepare((2, 1))
        assert newest(Ledger(script.run).read(), Kind.RESTART).step == 30
    assert script.save(40) == 40


def test_the_last_save_of_a_lost_node_counts_although_the_one_before_it_got_a_later_time(tmp_path):
    script = Script(tmp_path)
    script.save(10)
    (script.out / "step-20.json").write_text("{}".ljust(SIZE))
    for step in (20, 10):
        script.touch(step)
    assert script.guardian.prepare((1, 2))
    assert newest(Ledger(script.run).read(), Kind.RESTART).step == 20


def test_a_scan_without_news_lists_the_records_once(tmp_path, monkeypatch):
    script, listed = Script(tmp_path), []
    script.save(10)
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(str(path)) or listdir(path))
    script.guardian.watch()
    assert listed.count(str(script.run.saves)) == 1
    assert not script.guardian.saving


@pytest.mark.parametrize(("touched", "behind"), [((10,), True), ((10, 20), False)], ids=["one", "several"])
def test_a_program_that_starts_over_is_noticed_although_it_writes_the_same_bytes(tmp_path, touched, behind):
    script = Script(tmp_path)
    for step in (10, 20, 30):
        script.save(step)
    assert script.guardian.prepare((1, 2))
    for step in touched:
        script.touch(step)
    script.guardian.watch(ended=True)
    assert (newest(Ledger(script.run).read(), Kind.BEHIND) is not None) is behind


@pytest.mark.parametrize("content", ["{}", ""], ids=["complete", "being written"])
def test_a_first_start_ignores_what_another_run_saves_just_before_it(tmp_path, monkeypatch, content):
    other, add = tmp_path / "out/step-2.json", Ledger.add

    def adding(ledger, entry):
        add(ledger, entry)
        if entry.kind is Kind.BASELINE:
            other.write_text(content)

    monkeypatch.setattr(Ledger, "add", adding)
    script = Script(tmp_path)
    (script.out / "step-1.json").write_text("{}")
    script.touch(1)
    script.guardian.watch(ended=True)
    entries = Ledger(script.run).read()
    assert newest(entries, Kind.BEHIND) is None
    assert not newest(entries, Kind.RESTART).path
    assert [item.step for item in entries if item.kind is Kind.SAVED] == [1]
    assert other.read_text() == content


def test_a_job_that_never_started_its_program_has_no_checkpoint(tmp_path):
    script = Script(tmp_path)
    script.run.attempt(1).go(1).unlink()
    (script.out / "step-2.json").write_text("{}")
    script.guardian.leave()
    assert CheckpointProtector(script.run, (1, 1), script.config, pytest.fail).prepare((2, 1))
    assert not newest(Ledger(script.run).read(), Kind.RESTART).path
    (script.out / "step-3.json").write_text("{}")
    script.guardian = CheckpointProtector(script.run, (2, 1), script.config, pytest.fail)
    script.guardian.leave()
    script.touch(3)
    assert script.guardian.prepare((3, 1))


BACKLOG = 200


def backlog(folder, steps=range(1, BACKLOG + 1)):
    """Checkpoints that were all written between two scans."""
    script = Script(folder)
    for step in steps:
        (script.out / f"step-{step}.json").write_text(f"[{step}]")
        script.touch(step)
    return script


def test_a_backlog_is_recorded_with_few_entries_and_all_of_it_stays_known(tmp_path, monkeypatch):
    script, written, write = backlog(tmp_path), [], Ledger._write
    monkeypatch.setattr(Ledger, "_write", lambda ledger, entry: written.append(entry) or write(ledger, entry))
    script.guardian.watch()
    assert len(written) < 25
    saves = of_kind(Ledger(script.run).read(), Kind.SAVED)
    assert [(item.step, item.rewritten) for item in saves] == [(step, False) for step in range(196, 201)]
    script.touch(50)
    script.guardian.watch()
    assert of_kind(Ledger(script.run).read(), Kind.SAVED) == saves


def test_a_backlog_in_which_the_steps_go_back_shows_that_names_are_reused(tmp_path):
    script = backlog(tmp_path, [*range(1, 50), 51, 50, *range(52, BACKLOG)])
    script.guardian.watch()
    assert newest(Ledger(script.run).read(), Kind.SAVED).rewritten


def test_the_last_finite_checkpoint_of_a_backlog_keeps_its_entry(tmp_path):
    script = backlog(tmp_path)
    script.guardian._finiteness = lambda: Finiteness(finite_at=0.0, finite_step=60, doubtful=True)
    script.guardian.watch()
    assert trusted_saves(Ledger(script.run).read())[-1].step == 59


def test_a_scan_lists_the_open_files_once_and_finds_the_checkpoint_that_is_being_written(
    tmp_path, monkeypatch
):
    for step in range(BACKLOG):
        (tmp_path / f"step-{step}").mkdir()
        (tmp_path / f"step-{step}/state").write_text("state")
    listings = []
    monkeypatch.setattr(scanner, "all_pids", lambda: listings.append(1) or [os.getpid()])
    watched = scanner.PatternScanner(CheckpointPattern("step-*", r"(\d+)", tmp_path, tmp_path / "run"))

    def incomplete():
        return [
            it.match.step for it in watched.scan(0.0) if not scanner.is_complete(it, (), 1.0, ended=False)
        ]

    with (tmp_path / "step-100/state").open("a"):
        assert incomplete() == [100]
    assert len(listings) == 1
    assert incomplete() == []
