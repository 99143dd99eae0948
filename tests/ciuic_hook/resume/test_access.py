"""What ciuic stores or restores is no more readable than the original."""

import os
import shutil
from dataclasses import replace

import pytest

from ciuic.agent.workers import progress_records
from ciuic.replicas.target import Kind as Place
from ciuic_hook.shared.saves.ledger import Kind, newest
from ciuic_hook.shared.saves.protection import Protection
from tests.replicas.test_saves import WEIGHTS, Script

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path):
    return path.stat().st_mode & 0o777


@pytest.mark.parametrize("store", ["run/protected", ".ciuic-run"])
@pytest.mark.parametrize("existing", [False, True])
def test_what_is_set_aside_is_private(tmp_path, store, existing):
    (tmp_path / "out/half").mkdir(parents=True)
    (tmp_path / store if existing else (tmp_path / store).parent).mkdir(parents=True, exist_ok=True)
    Protection(str(tmp_path / "run")).set_aside(str(tmp_path / "out/half"))
    assert mode(tmp_path / store) == 0o700


def test_a_restart_closes_the_folders_of_an_earlier_release(trials):
    trials.train("a")
    folders = [trials.run.path / "protected", trials.run.path / "restored"]
    folders.append(trials.out / f".ciuic-{trials.run.run_id}")
    for folder in folders:
        (folder / "incomplete").mkdir(parents=True)
        folder.chmod(0o755)
    trials.restart()
    assert set(map(mode, folders)) == {0o700}


@pytest.mark.parametrize("wanted", [0o700, 0o750, 0o775], ids=oct)
@pytest.mark.parametrize("folder", ["", "a", "a/checkpoint-2"])
def test_restored_folders_have_their_mode_and_group(trials, folder, wanted):
    path, group = trials.out / folder, 4321 if os.getuid() == 0 else os.getgid()
    path.mkdir(parents=True)
    os.chown(path, -1, group)
    path.chmod(wanted | 0o2000)
    trials.train("a", end="killed")
    before = {item: (mode(item), item.stat().st_gid) for item in (trials.out, *trials.out.rglob("*"))}
    trials.delete()
    trials.restart()
    assert trials.train("a")
    assert {item: (mode(item), item.stat().st_gid) for item in before} == before


def test_what_is_restored_into_a_folder_that_is_no_longer_private_is_private(trials):
    trials.out.mkdir(mode=0o700)
    trials.train("a", end="killed")
    trials.delete()
    (trials.out / "a/checkpoint-2").mkdir(parents=True)
    trials.restart()
    assert [mode(path) for path in trials.out.glob("a/*/*")] == [0o600, 0o600]


def test_a_copy_is_private_while_it_is_written(trials, monkeypatch):
    trials.train("a", end="killed")
    trials.delete()
    modes = []

    def no_clone(descriptor, *_):
        modes.append(os.fstat(descriptor).st_mode & 0o777)
        raise OSError

    monkeypatch.setattr("fcntl.ioctl", no_clone)
    assert trials.job.protection.restore(newest(trials.job.entries(), Kind.SAVED), link=False)
    assert modes == [0o600, 0o600]


@pytest.mark.parametrize("recorded", [False, True])
def test_a_backup_is_private_and_comes_back_as_it_was(tmp_path, recorded):
    script = Script(tmp_path, Place.BACKUP, "")
    save, weights = script.save(10), script.out / "step10" / WEIGHTS
    if recorded:
        access = {str(script.out): [0o750, os.getgid()], str(weights): [0o640, os.getgid()]}
        script.ledger.add(replace(save, access=access))
    assert script.copy()
    assert mode(tmp_path / "backup" / script.run.run_id) == 0o700
    script.lose()
    assert script.start() == 10
    assert (mode(script.out), mode(weights)) == ((0o750, 0o640) if recorded else (0o700, 0o600))


def test_shared_memory_that_a_rank_has_made_again_is_closed(trials, tmp_path, monkeypatch):
    monkeypatch.setattr(progress_records, "_SHARED_MEMORY", tmp_path)
    user = progress_records.make_page_directory(trials.run, 1, 1).parents[1]
    shutil.rmtree(user)
    user.mkdir()
    progress_records.make_page_directory(trials.run, 1, 1)
    assert mode(user) == 0o700
