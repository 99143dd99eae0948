"""The runs that releases stored are read whole. tests/{cluster,end_to_end}/test_upgrade.py continue them."""

import json

import pytest

from ciuic_hook.resume.entries import EntryReader
from contract.config import read_resolved
from contract.journaling.encoding import decode
from tests.cli import run_ciuic
from tests.compat.stored_runs import restore
from tests.matrix import cases
from tests.supervisor.place import wait_for_state
from tests.supervisor.schemas import check


@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        ("04f725d", "trainer", 26),
        ("04f725d", "pattern", 30),
        ("04f725d", "finetune", 28),
        *(("74934fb4", name, 15) for name in ("trainer", "keep", "lightning", "builtin")),
    ],
)
def test_no_record_is_skipped_and_the_commands_report_the_run(place, tmp_path, release, name, step):
    run, _ = restore(release, name, place.root.path, tmp_path, place.robot.url)
    assert None not in map(decode, run.journal.read_bytes().splitlines())
    assert read_resolved(run.config).passed_over == ()
    saves = sorted(run.saves.glob("*"))
    assert bool(saves) == (name not in {"finetune", "builtin"})
    for path, entry in zip(saves, EntryReader(str(run.saves)).read(), strict=True):
        stored = json.loads(path.read_text())
        assert {key: getattr(entry, key) for key in stored} == stored

    status = check("status", place.facts(run))
    assert (status["state"], status["newest_checkpoint"]["step"]) == ("paused", step)
    for command in ("explain", "checkpoints", "report"):
        done = place.ciuic(command, run.run_id, "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        check(command, done.stdout)
    replayed = run_ciuic("replay", run.journal)
    assert replayed.returncode == 0, replayed.stdout + replayed.stderr


@pytest.mark.parametrize("store", cases(["run", "beside", "inside"], default=["run", "beside"]))
def test_a_checkpoint_that_a_pattern_found_is_restored_from_its_protected_copy(place, tmp_path, store):
    run, project = restore("04f725d", "pattern", place.root.path, tmp_path, place.robot.url)
    if store != "run":  # where it is kept if the output is on another file system
        parent = project.parent if store == "beside" else project
        (run.path / "protected").rename(parent / f".ciuic-{run.run_id}")
    (project / "step-30.json").unlink()
    place.supervise()
    assert place.ciuic("resume", run.run_id).returncode == 0
    wait_for_state(run, "completed")
    assert (project / "starts").read_text().split() == ["0", "10", "30"]
