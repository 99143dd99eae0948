"""The runs that releases stored are read whole. tests/{cluster,end_to_end}/test_upgrade.py continue them."""

import json

import pytest

from ciuic.config import read_resolved
from ciuic.formats.checkpoints.resume import check_from
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.encoding import decode
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, of_kind
from tests.commands import run_ciuic
from tests.harness.run import Run
from tests.matrix import cases
from tests.stored.stored_runs import restore, stored_commands
from tests.supervisor.schemas import check

# The runs of f7408943, and what their resume after step 7 restored.
RESTORED = {
    **dict.fromkeys(("trainer", "keep", "builtin", "id", "nodes"), ()),
    "lightning": ("model.scale",),
    "average": ("Average.mean", "Average.count"),
}


@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        ("04f725d", "trainer", 26),
        ("04f725d", "pattern", 30),
        ("04f725d", "finetune", 28),
        *(("74934fb4", name, 15) for name in ("trainer", "keep", "lightning", "builtin")),
        *(("f7408943", name, 15) for name in RESTORED),
    ],
)
def test_no_record_is_skipped_and_the_commands_report_the_run(harness, tmp_path, release, name, step):
    directory, _ = restore(release, name, harness.root.path, tmp_path, harness.bot.url)
    run = Run(harness, directory)
    assert None not in map(decode, run.directory.journal.read_bytes().splitlines())
    assert read_resolved(run.directory.config).passed_over == ()
    saves = sorted(run.directory.saves.glob("*"))
    assert bool(saves) == (name not in {"finetune", "builtin"})
    for path, entry in zip(saves, EntryReader(str(run.directory.saves)).read(), strict=True):
        stored = json.loads(path.read_text())
        assert {key: getattr(entry, key) for key in stored} == stored

    status = check("status", run.status())
    assert (status["state"], status["newest_checkpoint"]["step"]) == ("paused", step)
    for command in ("explain", "checkpoints", "report"):
        done = harness.ciuic(command, run.id, "--json")
        check(command, done.stdout)
    replayed = run_ciuic("replay", run.directory.journal)
    assert replayed.returncode == 0, replayed.stdout + replayed.stderr


@pytest.mark.parametrize("name", cases(RESTORED, default=["average", "builtin"]))
def test_the_commands_show_a_stored_resume_check(harness, tmp_path, name):
    directory, _ = restore("f7408943", name, harness.root.path, tmp_path, harness.bot.url)
    run = Run(harness, directory)
    assert run.events(ResumeChecked) == [
        ResumeChecked(attempt=1, generation=2, step=7, restored=RESTORED[name])
    ]
    (path,) = directory.attempt(1).path.glob("check-g0002-*.json")
    found = check_from(json.loads(path.read_text()))
    assert (found.step, found.verified, found.restored) == (7, True, RESTORED[name])
    entries = of_kind(EntryReader(str(directory.saves)).read(), Kind.CHECKED)
    assert {tuple(it.source["restored"]) for it in entries} == (
        set() if name == "builtin" else {RESTORED[name]}
    )

    for command in ("status", "explain", "report"):
        resumed = json.loads(harness.ciuic(command, run.id, "--json").stdout)["resumed"]
        assert (resumed["step"], resumed["check"]["result"]) == (7, "verified"), command
        assert all(part in resumed["check"]["reason"] for part in RESTORED[name]), command
    for command in ("status", "explain"):
        assert "verified" in harness.ciuic(command, run.id).stdout, command


def test_a_stored_id_refuses_another_command(harness, tmp_path):
    directory, project = restore("f7408943", "id", harness.root.path, tmp_path, harness.bot.url)
    harness.project, journal = project, directory.journal.read_bytes()
    (command,) = stored_commands(project)
    refused = harness.ciuic(*command[1:], "--lr=2", check=False)
    assert refused.returncode == 78
    assert "job.command" in refused.stderr
    assert directory.journal.read_bytes() == journal


@pytest.mark.parametrize("store", cases(["run", "beside", "inside"], default=["run", "beside"]))
def test_a_checkpoint_that_a_pattern_found_is_restored_from_its_protected_copy(harness, tmp_path, store):
    directory, project = restore("04f725d", "pattern", harness.root.path, tmp_path, harness.bot.url)
    run = harness.adopt(directory)
    if store != "run":  # where it is kept if the output is on another file system
        parent = project.parent if store == "beside" else project
        (run.directory.path / "protected").rename(parent / f".ciuic-{run.id}")
    (project / "step-30.json").unlink()
    harness.supervise()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert (project / "starts").read_text().split() == ["0", "10", "30"]
