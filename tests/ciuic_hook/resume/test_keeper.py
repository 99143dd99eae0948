"""The agent's side, with checkpoints that the test writes in the program's place."""

import errno
import io
import os
import shutil
import subprocess
import sys
import time
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints import scanner
from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.messages import code_of
from ciuic_hook.shared.saves import protection
from ciuic_hook.shared.saves.ledger import Kind

ARGUMENTS = ["--resume={checkpoint}"]


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(scanner, "_QUIET_S", 0.0)
    monkeypatch.setattr("ciuic.agent.command.resume._SCAN_S", 0.01)


def weights(step: int) -> bytes:
    """A zip archive, as torch.save writes; large enough to be linked."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo("data"), f"{step:08d}" * 10_000)
    return buffer.getvalue()


def write(path: Path, data: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def save(starts, name: str, data: bytes) -> Path:
    """Write it, and wait until the keeper has recorded it."""
    path = write(starts.work / name, data)
    stamp = protection.stamp(str(path))
    starts.until(lambda: any(stamp in item.files.values() for item in starts.entries(Kind.SAVED)[-1:]))
    return path


def save_folder(starts, step: int, *names: str) -> Path:
    """It appears whole."""
    for name in names:
        write(starts.work / "staging" / name, weights(step))
    (starts.work / "out").mkdir(exist_ok=True)
    folder = (starts.work / "staging").rename(starts.work / f"out/step-{step}")
    starts.until(lambda: any(item.step == step for item in starts.entries(Kind.SAVED)))
    return folder


def kept(starts) -> list[bytes]:
    return [path.read_bytes() for path in sorted(starts.run.path.glob("protected/kept/*/a*/**/*.pt"))]


def test_arguments_name_only_a_checkpoint_of_this_run(make_starts):
    starts = make_starts(foreign_glob="out/step-*.pt", resume_args=ARGUMENTS)
    other = write(starts.work / "out/step-900.pt", weights(900)[:100])
    write(starts.work / "out/step-800.pt", weights(800))
    assert starts.restart().arguments == ()
    assert starts.restart().environment == {}
    path = save(starts, "out/step-20.pt", weights(20))
    resume = starts.restart()
    assert resume.arguments == (f"--resume={path}",)
    assert resume.environment == {"CIUIC_CHECKPOINT": str(path)}
    assert other.exists()


@pytest.mark.parametrize("left", [0, 100, 79_000])
@pytest.mark.parametrize("data", [weights, lambda step: f"{step:08d}".encode() * 20_000], ids=["zip", "raw"])
def test_a_file_that_was_cut_short_in_place_is_put_back(make_starts, data, left):
    starts = make_starts(foreign_glob="ckpt.pt", resume="self")
    starts.restart()
    path = save(starts, "ckpt.pt", data(100))
    for step in (200, 300):  # the copy is still there after it was put back once
        write(path, data(step)[:left])
        starts.restart()
        assert path.read_bytes() == data(100)
    assert starts.entries(Kind.SAVED)[-1].step is None


def test_a_file_of_full_size_does_not_count_if_its_writer_died_with_it_open(make_starts, monkeypatch):
    starts, seen, writers = make_starts(foreign_glob="state", resume="self"), set(), scanner._writers
    monkeypatch.setattr(scanner, "_writers", lambda *given: seen.update(found := writers(*given)) or found)
    starts.restart()
    path = save(starts, "state", b"old state")
    code = "file = open('state', 'r+b', 0); file.write(b'new'); input()"
    with subprocess.Popen([sys.executable, "-c", code], cwd=starts.work, stdin=subprocess.PIPE) as writer:
        starts.until(lambda: writer.pid in seen and path.read_bytes() == b"new state")
        seen.clear()
        starts.until(lambda: writer.pid in seen)
        writer.kill()
    starts.restart()
    assert path.read_bytes() == b"old state"


def test_a_file_from_before_the_run_survives_the_first_save_too(make_starts):
    starts = make_starts(foreign_glob="ckpt.pt", resume_args=ARGUMENTS)
    path = write(starts.work / "ckpt.pt", weights(7))
    starts.restart()
    write(path, b"")
    assert starts.restart().arguments == ()
    assert path.read_bytes() == weights(7)


@pytest.mark.parametrize("pattern", ["out/step-*", "out/step-*/optimizer.pt"])
def test_a_half_written_folder_is_moved_away_and_latest_corrected(make_starts, pattern):
    starts = make_starts(foreign_glob=pattern, resume="self")
    starts.restart()
    folder = save_folder(starts, 120, "model.pt", "optimizer.pt")
    write(starts.work / "out/step-140/model.pt", weights(140)[:999])
    latest = write(starts.work / "out/latest", b"step-140")
    shutil.rmtree(folder)
    assert starts.restart().environment == {"CIUIC_CHECKPOINT": str(folder)}
    assert sorted(path.name for path in folder.parent.iterdir()) == ["latest", "step-120"]
    assert (folder / "model.pt").read_bytes() == weights(120)
    assert latest.read_text() == "step-120"
    assert next(starts.run.path.glob("protected/incomplete/**/model.pt")).read_bytes() == weights(140)[:999]


def test_a_folder_that_mixes_two_saves_is_put_back(make_starts):
    starts = make_starts(foreign_glob="out/step-10", resume="self")
    starts.restart()
    for name in ("model.pt", "optimizer.pt"):
        write(starts.work / "out/new" / name, weights(1))
    folder = (starts.work / "out/new").rename(starts.work / "out/step-10")
    starts.until(lambda: starts.entries(Kind.SAVED))
    write(folder / "model.pt", weights(2))
    starts.restart()
    assert (folder / "model.pt").read_bytes() == weights(1)


def test_smaller_checkpoints_count_once_the_program_writes_another(make_starts, monkeypatch):
    starts, rested, inspect = make_starts(foreign_glob="out/step-*", resume="self"), [], scanner._inspect

    def inspecting(candidate, *args, **kwargs):
        inspect(candidate, *args, **kwargs)
        rested.append(candidate.at_rest and candidate.match.step)

    monkeypatch.setattr(scanner, "_inspect", inspecting)
    starts.restart()
    save_folder(starts, 10, "model.pt", "tokenizer.pt")
    write(starts.work / "out/step-20/model.pt", weights(20))
    starts.until(lambda: 20 in rested)
    assert starts.entries(Kind.SAVED)[-1].step == 10
    save_folder(starts, 30, "model.pt")


def test_numbered_files_are_linked_and_copied_only_for_a_restart(make_starts):
    starts = make_starts(foreign_glob="step-*.pt", resume="self")
    starts.restart()
    for step in (10, 20, 30):
        path = save(starts, f"step-{step}.pt", weights(step))
    assert path.stat().st_nlink == 2
    starts.restart()
    starts.until(lambda: path.stat().st_nlink == 1)
    assert kept(starts) == [weights(30)]
    starts.keeper.end(completed=True)
    assert not (starts.run.path / "protected").exists()
    assert len(list(starts.work.iterdir())) == 3


def test_a_checkpoint_from_after_the_clock_was_set_back_is_the_newest(make_starts):
    starts = make_starts(foreign_glob="step-*.pt", resume_args=["{checkpoint}"])
    starts.restart()
    save(starts, "step-40.pt", weights(40))
    ledger, (earlier,) = Ledger(starts.run), starts.entries(Kind.SAVED)
    ledger._remove(earlier)
    ledger.add(replace(earlier, serial=time.time_ns() + 7200 * 10**9))
    path = write(starts.work / "step-60.pt", weights(60))
    starts.until(lambda: len(starts.entries(Kind.SAVED)) == 2)
    assert list(starts.restart().arguments) == [str(path)]


def test_a_start_that_falls_behind_is_refused_until_the_user_resumes(make_starts):
    starts = make_starts(foreign_glob="step-*.pt")
    starts.restart()
    good = save(starts, "step-80.pt", weights(80))
    starts.restart()
    good.unlink()
    write(starts.work / "step-20.pt", weights(20))
    (behind,) = starts.until(lambda: starts.entries(Kind.BEHIND))
    assert Path(behind.kept).read_bytes() == weights(80)
    starts.prepare()
    starts.until(lambda: len(starts.entries(Kind.BEHIND)) == 2, running=False)
    assert not starts.keeper.ready
    for _ in range(2):
        starts.new_attempt(resume_args=ARGUMENTS)
        assert starts.restart().arguments == (f"--resume={good}",)
    assert good.read_bytes() == weights(80)
    save(starts, "step-100.pt", weights(100))
    assert len(starts.entries(Kind.BEHIND)) == 2


def test_alternating_names_are_no_fall(make_starts):
    starts = make_starts(foreign_glob="slot-*.pt", resume_args=ARGUMENTS)
    starts.restart()
    for step in range(4):
        path = save(starts, f"slot-{step % 2}.pt", weights(step))
    assert starts.restart().arguments == (f"--resume={path}",)
    save(starts, "slot-0.pt", weights(4))
    assert not starts.entries(Kind.BEHIND)


def test_without_steps_the_checkpoint_of_the_first_restart_stays(make_starts):
    starts = make_starts(foreign_glob="ckpt.pt")
    for step in (300, 50, 60, 70):
        starts.restart()
        save(starts, "ckpt.pt", weights(step))
    starts.until(lambda: kept(starts) == [weights(300), weights(60), weights(70)])


def test_a_full_disk_is_reported_and_a_loss_then_stops_the_run(make_starts, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(protection, "_clone", full)
    starts = make_starts(foreign_glob="ckpt.pt", resume_args=ARGUMENTS)
    starts.restart()
    path = save(starts, "ckpt.pt", weights(10))
    assert starts.restart().arguments
    assert [item.generation for item in starts.entries(Kind.UNPROTECTED)] == [1, 2]
    starts.until(lambda: "resume.unprotected" in map(code_of, starts.notes))
    write(path, b"")
    starts.prepare()
    starts.until(lambda: starts.entries(Kind.LOST), running=False)
    assert not starts.keeper.ready
    starts.new_attempt(protect=False)
    assert starts.restart().arguments == ()


def test_a_pattern_that_is_set_later_finds_what_the_run_has_written(make_starts):
    starts = make_starts()
    os.utime(write(starts.work / "step-900.pt", weights(900)), (1, 1))
    starts.restart()
    path = write(starts.work / "step-30.pt", weights(30))
    starts.new_attempt(foreign_glob="step-*.pt", resume_args=ARGUMENTS)
    assert starts.restart().arguments == (f"--resume={path}",)
