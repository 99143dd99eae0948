"""Which runs count as saving into one folder."""

import pytest

from ciuic.agent.workers import shared_folder
from ciuic.agent.workers.shared_folder import MARKERS, FolderWatch, folder_of
from ciuic.formats.layout import RunDir
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, write_entry

pytestmark = pytest.mark.quick


@pytest.fixture
def watch(tmp_path, monkeypatch):
    """Makes a run's watch. There is no common shared memory, as between hosts."""
    monkeypatch.setattr(shared_folder, "make_user_directory", lambda: tmp_path / "missing")

    def make(name, folder="out"):
        run = RunDir(path=tmp_path / "runs" / name)
        for path in (run.saves, tmp_path / folder):
            path.mkdir(parents=True, exist_ok=True)
        write_entry(str(run.saves), entry(Kind.STARTED, folder=str(tmp_path / folder)))
        made = FolderWatch(run, 10.0)
        made.active = True
        return made

    return make


def entry(kind, **facts):
    return LedgerEntry(kind, 1, 1, **facts)


def named(*watches, turns=3):
    for item in watches * turns:
        item.poll()
    return [(item.facts or {}).get("run") for item in watches]


def test_a_run_is_named_until_it_has_been_silent_for_a_minute(watch):
    a, b, c = map(watch, "abc")
    assert named(a, b) == ["b", "a"]
    assert named(a, b, c, turns=9) == ["b", "a", "b"]
    assert named(a, c) == ["b", "b"]
    assert named(a, c, turns=4) == ["c", "a"]
    assert named(a, turns=7) == [None]
    assert named(a, b) == ["b", "a"]


def test_dead_runs_other_nodes_and_neighbouring_folders_do_not_count(watch):
    named(watch("dead"))
    assert not any(named(watch("a"), watch("a"), watch("b", "out/b"), watch("c", "out/c")))


def test_only_an_active_watch_writes_and_it_leaves_no_marker(watch, tmp_path):
    a, idle = watch("a"), watch("idle")
    idle.active = False
    assert not any(named(a, idle))
    watch("a", "next-trial")
    a.poll()
    a.remove_markers()
    assert not list((tmp_path / "runs" / MARKERS).iterdir())


def saved(name, step=None, file="/model.pt"):
    return entry(Kind.SAVED, folder="/out", path=f"/out/{name}", step=step, files={name + file: [1, 1]})


@pytest.mark.parametrize(
    ("entries", "folder"),
    [
        ([], ""),
        ([saved("step-5", 5), entry(Kind.STARTED, framework="trainer", folder="/new")], "/new"),
        ([entry(Kind.STARTED, framework="lightning", folder="/project")], ""),
        ([entry(Kind.PROGRAM, source={"name": "verl", "folder": "/out"})], "/out"),
        ([entry(Kind.PROGRAM, source={"name": "train.py", "folder": "/parent"})], ""),
        ([saved("step-005", 5)], "/out"),
        ([saved("last.pt", file="")], "/out"),
        ([saved("epoch_0", 50), saved("epoch_1", 100)], "/out"),
        ([saved("seed1", 50), saved("seed1", 100)], "/out/seed1"),
        ([entry(Kind.WROTE, path="/out/model.pt")], "/out"),
    ],
)
def test_the_folder_of_a_program(entries, folder):
    assert folder_of(entries) == folder
