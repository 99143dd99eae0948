"""Only a proven half-written save is moved, for a program that would load it. It is never deleted."""

import os
import shutil

import pytest

from ciuic.messages import code_of
from ciuic.supervisor.service import removal
from tests.ciuic_hook.resume.test_keeper import ARGUMENTS, impatient, save, save_folder, weights, write  # noqa: F401
from tests.disks import small_disk


def aside(starts):
    return sorted(path.read_bytes() for path in starts.run.path.glob("protected/incomplete/*/*/**/*.pt"))


@pytest.fixture
def torn(make_starts):
    """A program that resumes by itself was killed while it wrote step 20, and has been restarted."""
    starts = make_starts(foreign_glob="out/step-*.pt", resume="self")
    starts.restart()
    save(starts, "out/step-10.pt", weights(10))
    path = write(starts.work / "out/step-20.pt", weights(20)[:999])
    starts.restart()
    assert not path.exists()
    return starts, path


@pytest.mark.parametrize("pattern", ["out/step-*", "out/step-*/optimizer.pt"])
@pytest.mark.parametrize(
    ("name", "data"),
    [("samples.txt", b"judged"), ("scores.json", b"{'a': 1}"), ("model.pt", weights(1))],
    ids=repr,
)
def test_a_folder_that_only_lacks_files_stays(make_starts, pattern, name, data):
    starts = make_starts(foreign_glob=pattern, resume="self")
    starts.restart()
    save_folder(starts, 20, "model.pt", "optimizer.pt")
    path = write(starts.work / "out/step-25" / name, data)
    starts.restart()
    assert path.exists()


@pytest.mark.parametrize("earlier", [False, True])
def test_with_an_exact_path_a_half_written_save_stays_and_counts_once_it_is_written_again(
    make_starts, earlier
):
    starts = make_starts(foreign_glob="out/step-*", resume_args=ARGUMENTS)
    starts.restart()
    given = (f"--resume={save_folder(starts, 10, 'model.pt')}",) if earlier else ()
    path = write(starts.work / "out/step-20/model.pt", weights(20)[:999])
    for _ in range(2):
        assert starts.restart().arguments == given
        assert path.exists()
    save(starts, "out/step-20/model.pt", weights(20))
    assert starts.restart().arguments == (f"--resume={path.parent}",)


def test_a_file_of_unknown_format_is_moved_if_the_program_ended_before_its_usual_size(
    make_starts, monkeypatch
):
    starts = make_starts(foreign_glob="step-*.raw", resume="self")
    starts.restart()
    save(starts, "step-10.raw", bytes(1000))
    monkeypatch.setattr("ciuic.agent.command.checkpoints.scanner._QUIET_S", 1000.0)
    path = write(starts.work / "step-20.raw", bytes(400))
    starts.restart()
    assert not path.exists()


def test_arguments_without_a_path_leave_the_choice_to_the_program(make_starts):
    starts = make_starts(foreign_glob="step-*.pt", resume_args=["--resume"])
    starts.restart()
    path = write(starts.work / "step-20.pt", weights(20)[:999])
    starts.restart()
    assert not path.exists()


def test_no_later_restart_deletes_it(torn):
    starts, path = torn
    for size in (100, 200, 300):
        write(path, weights(20)[:size])
        starts.restart()
    assert aside(starts) == [weights(20)[:size] for size in (100, 200, 300, 999)]


def test_it_goes_back_when_a_job_ends_and_is_moved_again_for_the_next(torn):
    starts, path = torn
    starts.new_attempt()
    assert path.read_bytes() == weights(20)[:999]
    starts.restart()
    assert not path.exists()
    starts.keeper.end(completed=True)
    assert path.read_bytes() == weights(20)[:999]
    assert not (starts.run.path / "protected").exists()


def test_it_stays_and_is_named_once_the_program_has_saved_under_its_name(torn, monkeypatch):
    starts, path = torn
    save(starts, "out/step-20.pt", weights(20))
    save(starts, "out/step-30.pt", weights(30))
    path.unlink()
    starts.keeper.end(completed=True)
    assert not path.exists()
    assert "resume.stays_aside" in map(code_of, starts.notes)
    monkeypatch.setattr(removal, "_refuse_in_use", lambda _: None)
    with pytest.raises(ValueError, match=r"incomplete/.*/step-20\.pt"):
        removal.remove(starts.run, dry_run=False)
    assert aside(starts) == [weights(20)[:999]]


def test_rm_puts_back_what_a_killed_agent_has_left(torn, monkeypatch):
    starts, path = torn
    monkeypatch.setattr("ciuic.agent.command.resume.CheckpointProtector.put_back", lambda *_, **__: None)
    starts.keeper.end()
    monkeypatch.setattr(removal, "_refuse_in_use", lambda _: None)
    removal.remove(starts.run, dry_run=False)
    assert path.read_bytes() == weights(20)[:999]


def test_it_leaves_a_disk_that_the_next_save_needs(make_starts):
    starts = make_starts(foreign_glob="out/step-*.pt", resume="self")
    (out := starts.work / "out").mkdir()
    with small_disk(out, 1):
        starts.restart()
        data = weights(20)[:999] + bytes(700_000)
        write(out / "step-20.pt", data)
        starts.restart()
        assert shutil.disk_usage(out).used == 0
        assert aside(starts) == [data]


def test_a_file_that_is_no_pointer_is_not_rewritten(make_starts):
    starts = make_starts(foreign_glob="step-*.pt", resume="self")
    starts.restart()
    save(starts, "step-10.pt", weights(10))
    own = {"last_errors.log": b"", "last_evaluated": b"20", "latest_step.txt": b"20"}
    for name, data in {**own, "step-20.pt": weights(20)[:999]}.items():
        write(starts.work / name, data)
    starts.restart()
    assert {name: (starts.work / name).read_bytes() for name in own} == own | {"latest_step.txt": b"10"}


def test_the_hooks_resume_leaves_a_half_written_save_until_a_start_fails_before_it(trials):
    training = trials.begin("a")
    trials.save(training, "a")
    training.saves.before_save(str(path := trials.out / "a/checkpoint-4"))
    path.mkdir()
    trials.restart()
    again = trials.begin("a")
    assert (again.source.step, path.exists()) == (2, True)
    trials.restart()
    assert path.exists()
    trials.restart()
    assert not path.exists()


def test_a_save_in_place_deletes_no_file_and_keeps_the_users_links(trials):
    training, path = trials.begin("a"), trials.out / "a/checkpoint-2"
    files = {
        name: write(path / name, os.urandom(70_000)) for name in ("model.bin", "optimizer.pt", "vocabulary")
    }
    os.link(files["model.bin"], best := trials.out / "best.bin")
    os.link(write(trials.out / "data", b"data"), path / "data")
    training.saves.saved(str(path), 2)
    before = {name: file.read_bytes() for name, file in files.items()}
    training.saves.before_save(str(path))
    for name in ("model.bin", "optimizer.pt"):
        files[name].write_bytes(b"new")
    assert (files["vocabulary"].read_bytes(), (path / "data").read_bytes()) == (before["vocabulary"], b"data")
    assert best.read_bytes() == b"new"
    assert {
        name: next(trials.run.path.glob(f"protected/kept/**/{name}")).read_bytes() for name in files
    } == before


def test_ciuics_own_checkpoint_goes_with_the_next_save_or_the_runs_end(trials):
    def pause(training, step):
        training.saves.saved(str(path := write(trials.out / f"a/ciuic-step={step}.ckpt", b"state")), step)
        trials.restart()
        return path, trials.begin("a")

    first, training = pause(trials.begin("a"), 1)
    assert first.exists()
    own = trials.save(training, "a")
    assert not first.exists()
    _, training = pause(training, 3)
    training.saves.finished(4)
    trials.poll()
    trials.guardian.clean_up()
    assert list(own.parent.iterdir()) == [own]


def test_a_protected_copy_counts_as_a_model_once_its_original_is_gone(trials):
    path = trials.save(trials.begin("a"), "a")
    trials.poll()
    assert removal.models(trials.run) == []
    shutil.rmtree(path)
    assert [name.rsplit("/", 2)[0] for name in removal.models(trials.run)] == ["protected/kept"]


def test_a_users_file_with_the_name_of_a_librarys_survives_a_save_in_place(trials):
    training, path = trials.begin("a"), trials.out / "a/checkpoint-2"
    best = write(path / "model.pt", data := os.urandom(70_000))
    trials.save(training, "a")
    training.saves.before_save(str(path))
    training.saves.record(str(path), 2)
    assert best.read_bytes() == data
