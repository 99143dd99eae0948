"""Every output says where a run resumed from, and what its nodes hold in memory."""

import html
from dataclasses import replace

import pytest

from ciuic.cli.supervision.commands.checkpoints import checkpoints
from ciuic.cli.supervision.commands.explain import explain
from ciuic.cli.supervision.commands.report import report
from ciuic.cli.supervision.commands.status import status
from ciuic.formats.checkpoints import manifest
from ciuic.formats.protocol.heartbeat import encode, read_beat
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.formats.snapshots.report import SNAPSHOTS, Mode, SnapshotReport
from ciuic.messages import Message, localize, with_codes
from ciuic.messages.language import LANGUAGES
from ciuic.states import JobState
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.dashboard.snapshots import RunPageData
from ciuic.supervisor.view import unmanaged
from tests.supervisor.schemas import check
from tests.supervisor.view.stored import append, checkpoint, crash, events, stored_run, write_journal
from tests.supervisor.view.test_run_view import printed, snapshot  # noqa: F401

WHY = Message("recovery.repeated", step=65)
RUNNING = QueueReading(state=JobState.RUNNING)


def resumed_with(root, **fields):
    run = stored_run(root)
    second = ("generation-resumed", 2)
    found = [
        event | with_codes(fields) if (event["kind"], event.get("generation")) == second else event
        for event in events(run)
    ]
    write_journal(run, found)
    return run


def picture(root, run):
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    return RunPageData(run, lambda: None).build(seen)


@pytest.mark.parametrize(
    ("lang", "tier", "fallback"),
    [("en", "memory", ""), ("zh", "peer", ""), ("zh", "disk", WHY), ("en", "copy", WHY)],
)
def test_all_outputs_name_the_tier_and_the_fallback(root, printed, tmp_path, lang, tier, fallback):  # noqa: F811
    run = resumed_with(root, tier=tier, fallback=fallback)
    printed(report, lang=lang, output=tmp_path / "report.html")
    shown = [
        printed(status, lang=lang),
        printed(explain, lang=lang),
        html.unescape((tmp_path / "report.html").read_text().partition("<script")[0]),
        picture(root, run)["incidents"]["1.1"]["recovery"][list(LANGUAGES).index(lang)],
    ]
    for text in shown:
        assert localize(Message(f"recovery.tier_{tier}"), lang) in text
        assert (localize(WHY, lang) in text) == bool(fallback)
        assert "None" not in text
    for command in (status, explain, report):
        found = check(command.__name__, printed(command, as_json=True))["resumed"]
        assert (found["generation"], found["tier"], found["fallback"]) == (2, tier, fallback or None)


def test_an_old_run_has_neither_a_tier_nor_snapshots(root, printed):  # noqa: F811
    run = stored_run(root)
    found = check("status", printed(status, as_json=True))
    assert (found["resumed"]["tier"], found["snapshots"]) == (None, None)
    assert found["resumed"]["check"]["result"] == "unchecked"
    assert "State after the restart not checked" in printed(status)
    assert "重启后的状态未检查" in printed(status, lang="zh")
    assert "not checked" in picture(root, run)["incidents"]["1.1"]["recovery"][0]


@pytest.mark.parametrize(("lang", "mode", "step"), [("en", Mode.LOCAL, 123), ("zh", Mode.OFF, -1)])
def test_status_shows_the_newest_snapshot_and_what_is_wrong(root, printed, monkeypatch, lang, mode, step):  # noqa: F811
    run = stored_run(root)
    monkeypatch.setattr("ciuic.supervisor.adapters.readers.rundir.lock_is_held", lambda _: True)
    monkeypatch.setattr("ciuic.supervisor.view.load._job", lambda *_: RUNNING)
    path = run.attempt(1).beat("0")
    said = SnapshotReport(mode=mode, reason=WHY, step=step, held_bytes=2_000_000)
    path.write_bytes(encode(replace(read_beat(path), health={SNAPSHOTS: said.encode()})))

    problem = localize(Message(f"recovery.mode_{mode}", nodes="0", reason=WHY), lang)
    text = printed(status, lang=lang)
    assert problem in text
    assert (localize(Message("recovery.newest", step=step, size="2.0 MB"), lang) in text) == (step > 0)
    assert problem in printed(explain, lang=lang)
    assert problem in str(picture(root, run)["head"]["conditions"])
    found = check("status", printed(status, as_json=True))["snapshots"]
    assert found["step"] == (step if step > 0 else None)
    assert [(item["mode"], item["nodes"], item["reason_code"]) for item in found["problems"]] == [
        (mode, ["0"], WHY.code)
    ]


@pytest.mark.parametrize("lang", LANGUAGES)
def test_explain_says_why_a_flush_failed(root, printed, lang):  # noqa: F811
    reason = Message("snapshot_server.flush_failed", reason=Message("snapshot_server.no_answer", nodes="1"))
    append(stored_run(root), "flush-failed", attempt=1, **with_codes({"reason": reason}))
    assert localize(reason, lang) in printed(explain, lang=lang)


def test_a_recovery_does_not_show_the_previous_resume(root, printed):  # noqa: F811
    run = resumed_with(root, tier="peer")
    assert "Resumed at" in printed(status)
    crash(run)
    assert "Resumed at" not in printed(status)
    append(run, "attempt-ended", attempt=1, job_state="ended-failed", reason="")
    append(run, "attempt-intended", attempt=2, tag="t", reason="")
    assert check("status", printed(status, as_json=True))["resumed"] is None


def test_checkpoints_marks_the_one_written_from_a_snapshot(root, printed):  # noqa: F811
    run = stored_run(root)
    assert "snapshot" not in printed(checkpoints)
    step = check("checkpoints", printed(checkpoints, as_json=True))["checkpoints"][0]["step"]
    directory = checkpoint(run, step)
    found = manifest.examine(directory, deep=False).manifest
    (directory / manifest.NAME).unlink()
    manifest.publish(directory, replace(found, facts={FLUSHED: True}))
    rows = check("checkpoints", printed(checkpoints, as_json=True))["checkpoints"]
    assert [row["step"] for row in rows if row["from_snapshot"]] == [step]
    assert "snapshot" in printed(checkpoints)


def test_status_says_after_the_end_why_snapshots_were_off(root, printed):  # noqa: F811
    run = stored_run(root)
    path, said = run.attempt(1).beat("0"), SnapshotReport(mode=Mode.OFF, reason=WHY)
    path.write_bytes(encode(replace(read_beat(path), health={SNAPSHOTS: said.encode()})))
    append(run, "state-changed", state="completed", reason="")
    assert WHY in printed(status)
