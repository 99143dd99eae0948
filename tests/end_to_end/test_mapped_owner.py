"""A root on a volume that gives new files another owner, as NFS does for root."""

import os
import shutil
import subprocess

import pytest

from ciuic.formats.journal import events as ev
from ciuic_hook.shared.saves.ownership import owner_of, record_owner
from tests.disks import small_disk
from tests.end_to_end.test_run_id import COUNTER, ask_to_stop, command, held_at, steps, the_run
from tests.harness.harness import UNMANAGED

SQUASHED, FIXED = "--create-for-user=65534", "--force-user=1234"


@pytest.fixture
def mount():
    """Mounts a folder over itself."""
    if os.getuid() or not shutil.which("bindfs"):
        pytest.skip("needs bindfs")
    folders = []

    def over(folder, *options):
        subprocess.run(["bindfs", *options, folder, folder], check=True)
        folders.append(folder)

    yield over
    for folder in folders:
        subprocess.run(["umount", "-l", folder], check=True)


@pytest.mark.parametrize("mapping", [SQUASHED, pytest.param(FIXED, marks=pytest.mark.slow)])
def test_a_run_is_restarted_saved_continued_and_removed(mount, harness, mapping):
    mount(harness.root.path, mapping)
    (harness.project / "counter.py").write_text(COUNTER)
    words, second = command(harness), harness.gate(12)
    box, first = held_at(harness, 7, words)
    assert (harness.root.path / "job").stat().st_uid
    box.kill_rank(first, 0)
    first.open()
    box.wait(second.arrivals, str(second))
    ask_to_stop(harness, box)
    second.open()
    assert box.exit_code() == 143
    assert len(the_run(harness).events(ev.Judged)) == 1
    harness.ciuic("pause", "job")
    harness.ciuic("resume", "job")
    assert harness.container(*words, host="second").exit_code() == 0
    assert steps(harness) == [*range(7), *range(5, 20)]
    harness.ciuic("rm", "job")
    assert not (harness.root.path / "job").exists()


@pytest.mark.parametrize("mapping", [SQUASHED, FIXED])
def test_another_users_run_is_not_adopted_and_its_follower_says_so(mount, harness, mapping):
    (harness.project / "counter.py").write_text(COUNTER)
    mount(harness.root.path, mapping)
    box, _ = held_at(harness, 7, words := command(harness))
    box.kill()
    run = harness.root.path / "job"
    if mapping == SQUASHED:
        os.chown(run, 4321, -1)
    else:
        (run / "owner-1234").write_text("4321")
    for refused in (words[1:], ["resume", "job"], ["rm", "job"]):
        done = harness.ciuic(*refused, check=False)
        assert done.returncode
        assert "uid 4321" in done.stderr
    harness.container(words[0], "wait", "job").expect("only its owner can supervise it")


def test_a_follower_says_that_the_watchdog_is_off(harness):
    words = command(harness, "sleep", "infinity", options=["--follow"], settings=[UNMANAGED])
    harness.container(*words).expect("no supervisor manages this run")


def test_a_record_gives_nobody_the_folder_of_another_user(mount, tmp_path):
    mount(tmp_path, SQUASHED)
    (folder := tmp_path / "run").mkdir()
    os.chown(folder, 4321, -1)
    record_owner(folder)
    assert owner_of(folder) == 4321


@pytest.mark.parametrize("option", ["ro", "nr_inodes=3"])
def test_the_owner_is_known_where_no_file_can_be_created(mount, tmp_path, option):
    (disk := tmp_path / "disk").mkdir()
    with small_disk(disk, 1):
        for name, owner in (("own", 65534), ("other", 4321)):
            (disk / name).mkdir()
            os.chown(disk / name, owner, -1)
        subprocess.run(["mount", "-o", f"remount,{option}", disk], check=True)
        assert (owner_of(disk / "own"), owner_of(disk / "other")) == (0, 4321)
