"""Kept links and copies never take the room of a save that fits without them."""

import contextlib
import shutil
import zipfile

import pytest

from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic_hook.shared.saves.ledger import Kind
from tests.ciuic_hook.resume.test_keeper import impatient  # noqa: F401
from tests.disks import small_disk

SIZE = 1 << 20


@pytest.fixture
def disk():
    """Mounts a disk with room for so many saves."""
    with contextlib.ExitStack() as stack:
        yield lambda folder, saves: stack.enter_context(small_disk(folder, saves))


def leave(folder, saves):
    (folder / "ballast").unlink(missing_ok=True)
    (folder / "ballast").write_bytes(bytes(shutil.disk_usage(folder).free - int(saves * SIZE)))


def write(path, step):
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data", bytes([step]) * SIZE)


def rotate(folder, step, kept):
    for old in sorted(folder.glob("step-*")):
        if int(old.stem[5:]) <= step - kept:
            old.unlink()


@pytest.fixture
def handled(monkeypatch):
    """The steps whose saves the agent has finished with. Their entries appear earlier."""
    steps, record = [], CheckpointProtector._record

    def noted(self, candidate, *arguments, **options):
        recorded = record(self, candidate, *arguments, **options)
        steps.append(candidate.match.step)
        return recorded

    monkeypatch.setattr(CheckpointProtector, "_record", noted)
    return steps


@pytest.mark.parametrize("spare", [0.3, 1.3])
@pytest.mark.parametrize(("kept", "deletes_first"), [(1, True), (1, False), (2, True), (3, True)])
@pytest.mark.parametrize("writer", ["hook", "pattern"])
def test_a_rotation_that_fits_alone(request, tmp_path, disk, handled, writer, kept, deletes_first, spare):
    (top := tmp_path / "project/disk").mkdir(parents=True)
    disk(top, 8)
    leave(top, kept + (not deletes_first) + spare)
    if writer == "hook":
        training = request.getfixturevalue("trials").begin("a")
    else:
        starts = request.getfixturevalue("make_starts")(foreign_glob="disk/out/step-*.pt", resume="self")
        starts.restart()
    for step in range(1, kept + 4):
        path = top / f"out/step-{step}.pt"
        if deletes_first:
            rotate(path.parent, step, kept)
        if writer == "hook":
            training.saves.before_save(str(path))
        write(path, step)
        if writer == "hook":
            training.saves.saved(str(path), step)
        rotate(path.parent, step, kept)
        if writer == "pattern":
            starts.until(lambda step=step: step in handled)


def test_a_link_goes_when_something_else_takes_the_room(make_starts, disk):
    starts = make_starts(foreign_glob="out/step-*.pt", resume="self")
    disk(starts.work, 32)
    starts.restart()
    for step in (1, 2):
        write(path := starts.work / f"out/step-{step}.pt", step)
        starts.until(lambda step=step: len(starts.entries(Kind.SAVED)) == step)
    assert path.stat().st_nlink == 2
    leave(starts.work, 0.5)
    starts.until(lambda: path.stat().st_nlink == 1)


def test_the_hook_gives_up_its_link_before_a_save_without_the_agent(trials, disk):
    trials.out.mkdir()
    disk(trials.out, 8)
    training = trials.begin("a")
    write(first := trials.out / "a/step-1.pt", 1)
    training.saves.saved(str(first), 1)
    assert first.stat().st_nlink == 2
    leave(trials.out, 0.5)
    first.unlink()
    training.saves.before_save(str(second := first.with_name("step-2.pt")))
    write(second, 2)


def test_a_folder_that_is_a_disk_of_its_own_gets_no_hidden_folder(make_starts, disk):
    starts = make_starts(foreign_glob="out/step-*.pt", resume="self")
    (out := starts.work / "out").mkdir()
    disk(out, 32)
    starts.restart()
    for step in (1, 2):
        write(path := out / f"step-{step}.pt", step)
        starts.until(lambda step=step: len(starts.entries(Kind.SAVED)) == step)
    assert sorted(item.name for item in out.iterdir()) == ["step-1.pt", "step-2.pt"]
    path.unlink()
    starts.restart()
    assert zipfile.is_zipfile(path)
