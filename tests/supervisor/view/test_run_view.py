"""Status, explain, report, alerts, dashboard and Prometheus show the same facts; a bad run affects no other."""

import gzip
import json
import math
import os
import re
import shutil
import threading
import time
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from ciuic.agent.command.progress.curve import CurveWriter
from ciuic.cli.supervision.commands.explain import explain
from ciuic.cli.supervision.commands.report import report
from ciuic.cli.supervision.commands.status import status
from ciuic.cli.supervision.tables import show_run
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.heartbeat import encode, read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message, join, with_codes
from ciuic.messages.compose import because
from ciuic.states import Phase, Source, VerdictKind
from ciuic.supervisor.adapters.readers.checkpoints import CheckpointReader
from ciuic.supervisor.core.alerting.digest import digests
from ciuic.supervisor.core.alerting.failures import recovered
from ciuic.supervisor.core.messages.labels import label as label_of
from ciuic.supervisor.core.model.actions import Wait
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.dashboard.publisher import DashboardPublisher
from ciuic.supervisor.dashboard.snapshots import RunPageData, fleet
from ciuic.supervisor.service.exporter import _Runs
from ciuic.supervisor.view import unmanaged
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.run_view import build_view
from ciuic.supervisor.view.summary import next_line, situation
from tests.commands import Command
from tests.ports import free_port
from tests.supervisor.dashboard.scenes import TOKEN, ask, look_at
from tests.supervisor.runs import config_of
from tests.supervisor.schemas import check
from tests.supervisor.service.test_exporter import samples, scrape
from tests.supervisor.view.stored import (
    STORED,
    append,
    checkpoint,
    crash,
    delete_checkpoints,
    events,
    finish,
    stored_run,
    write_journal,
)
from tests.waiting import wait_for


@pytest.fixture
def printed(root, capsys):
    def call(command, name="stored", lang="en", **options):
        command(name, root=root.path, lang=lang, **options)
        return capsys.readouterr().out

    return call


def snapshot(run):
    """As the daemon publishes a run that it does not manage."""
    history = fold(JournalReader(run.journal).new())
    shown = None if history.state.final else unmanaged.shown_by_files(run, time.time(), time.monotonic())
    return RunSeen(run=run.run_id, history=history, shown=shown)


def exported(runs, root=None):
    return samples(generate_latest(_Runs(lambda: runs, "1", root)).decode())


def check_alerts(view, outputs, picture):
    """The digest has the state, the step and the effective time; each recovery alert has its fault's cost."""
    facts = outputs["status"]
    config = config_of(
        alerts={"wecom": [{"digest": time.strftime("%H:%M", time.gmtime(view.at)), "time_zone": "UTC"}]}
    )
    [digest] = digests(view.history, view.observation, config, view.at)
    text = digest.text["en"]
    assert text.startswith(f"{view.run}: {label_of('state', facts['state'])}")
    if view.logged_step is None:  # a supervisor does not search the metrics
        assert re.findall(r"step (\d+)", text) == ([] if facts["step"] is None else [str(facts["step"])])
    shares = [float(share) / 100 for share in re.findall(r"effective time ([\d.]+)%", text)]
    assert shares == ([] if facts["ettr"] is None else [pytest.approx(facts["ettr"], abs=0.0006)])
    for fault in view.history.faults if facts["failures"] else ():
        lost = re.search(r"Time lost: \D*([\d.]+)", recovered(view.history, fault).text["en"])[1]
        assert picture["incidents"][f"{fault.failed_attempt}.{fault.failed_generation}"]["lost_s"] == float(
            lost
        )
        assert lost in [f"{item.get('lost_s', 0):.1f}" for item in outputs["report"]["faults"]]
        assert f"{lost} s lost" in "".join(outputs["explain"]["story"])


def agreed(root, run, printed):
    """The facts of a run, after checking that all outputs show them."""
    keys = ("state", "step", "target_step", "failures", "ettr")
    outputs = {
        one.__name__: check(one.__name__, printed(one, as_json=True)) for one in (status, explain, report)
    }
    outputs["runs"] = check("runs", printed(status, "", as_json=True))["runs"][0]
    found = {
        name: {key: output[key] for key in keys} | {"saved": (output["newest_checkpoint"] or {}).get("step")}
        for name, output in outputs.items()
    }
    facts = found["status"]
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    picture = RunPageData(run, lambda: None).build(seen)
    names = ("state", "step", "target", "faults", "effective", "saved")
    found["dashboard"] = {key: picture["head"][name] for key, name in zip(facts, names, strict=True)}
    assert found == dict.fromkeys(found, facts)
    assert outputs["report"]["effective_time"]["ratio"] == facts["ettr"]
    assert len({(output["reason"], output["trouble"], output["since"]) for output in outputs.values()}) == 1
    incidents = outputs["explain"]["incidents"]
    assert incidents == outputs["report"]["incidents"]
    figures = ("failed", "at", "cause", "step", "detection_s", "restart_s", "repeated_steps", "lost_s")
    for record, row in zip(incidents, picture["incidents"].values(), strict=True):
        assert [record[key] for key in figures] == [row[key] for key in figures]
    check_alerts(build_view(seen), outputs, picture)

    series, label, live = exported([snapshot(run)], root), ("run", run.run_id), not seen.state.final
    assert series["ciuic_run_state", label, ("state", facts["state"])] == 1
    assert series.get(("ciuic_run_checkpoint_last_valid_step", label)) == facts["saved"]
    assert series.get(("ciuic_run_step", label)) == (facts["step"] if live else None)
    assert series.get(("ciuic_run_effective_time_ratio", label)) == (facts["ettr"] if live else None)
    verdicts = [value for key, value in series.items() if key[0] == "ciuic_run_verdicts_total"]
    if facts["failures"] is None:
        assert not verdicts
        assert ("ciuic_run_steps_redone_total", label) not in series
    else:
        by_cause = sum(row["failures"] for row in outputs["report"]["lost_time"])
        assert sum(verdicts) == len(picture["incidents"]) == by_cause == facts["failures"]
    return facts


def test_a_restart_is_counted_although_it_fails(root):
    crash(run := stored_run(root))
    append(run, "generation-intended", attempt=1, generation=3, members=["0"], reason="")
    series = exported([snapshot(run)], root)
    assert sum(value for key, value in series.items() if key[0] == "ciuic_run_restarts_total") == 2


@pytest.fixture
def frozen(monkeypatch):
    """All outputs see the same moment."""
    monkeypatch.setattr(time, "time", cache(time.time))


def lose_verdict(run):
    run.journal.write_bytes(run.journal.read_bytes().replace(b'"judged"', b"broken"))


def lose_first_generation(run):
    """As after a supervisor has adopted a run with a truncated journal."""
    found = events(run)
    second = [event for event in found if (event["kind"], event.get("generation")) == ("generation-went", 2)]
    write_journal(run, [*found[:3], *second])
    finish(run)


def count_steps(run):
    """Make it the run of a plain loop, whose optimizer steps the hook counts."""
    launch(run, Source.ACTIVITY)
    path = run.attempt(1).beat("0")
    path.write_bytes(encode(replace(read_beat(path), training=TrainingStatus(counted=57))))


VARIANTS = {
    "plain loop": (count_steps, {"step": 57}),
    "paused": (lambda run: finish(run, "paused"), {"state": "paused", "step": 131, "failures": 1}),
    "cancelled long after it failed": (
        lambda run: (
            crash(run),
            finish(run, "failed"),
            append(run, "state-changed", after=500, state="cancelled", reason=""),
        ),
        {"state": "cancelled", "failures": 2, "ettr": pytest.approx(0.6, abs=0.15)},
    ),
    "unreadable verdict": (lambda run: (finish(run), lose_verdict(run)), {"failures": None, "ettr": None}),
    "deleted checkpoints": (lambda run: delete_checkpoints(run, 80, 120), {"saved": 40}),
    "no checkpoints": (lambda run: shutil.rmtree(run.checkpoints), {"saved": None}),
    "corrupt manifest": (lambda run: (checkpoint(run, 120) / "MANIFEST.json").write_text("{"), {"saved": 80}),
    "truncated shard": (lambda run: os.truncate(checkpoint(run, 120) / "rank-1.json", 1), {"saved": 80}),
    "torn journal": (lambda run: os.truncate(run.journal, run.journal.stat().st_size - 20), {"saved": 120}),
    "truncated journal": (lambda run: write_journal(run, events(run)[:10]), {"failures": None, "ettr": None}),
    "generation missing from the journal": (lose_first_generation, {"failures": None, "ettr": None}),
    "empty journal": (
        lambda run: write_journal(run, []),
        {"state": "unknown", "failures": None, "ettr": None},
    ),
    "never supervised": (
        lambda run: write_journal(run, events(run)[:3]),
        {"state": "running", "step": 131, "ettr": None},
    ),
    "open fault": (crash, {"state": "recovering", "failures": 2, "ettr": pytest.approx(0.02, abs=0.005)}),
    "no metrics": (lambda run: shutil.rmtree(run.metrics), {"step": 131}),
    "finished": (finish, {"state": "completed", "failures": 1, "saved": 120}),
    "finished and cleaned": (lambda run: (finish(run), delete_checkpoints(run, 120)), {"saved": 80}),
    "failed": (lambda run: (crash(run), finish(run, "failed")), {"state": "failed", "failures": 2}),
}


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("variant", VARIANTS)
def test_all_outputs_agree_on_a_damaged_run(root, printed, variant):
    damage, expected = VARIANTS[variant]
    damage(run := stored_run(root))
    facts = agreed(root, run, printed)
    assert {key: facts[key] for key in expected} == expected
    ettr = "未知" if facts["ettr"] is None else f"{facts['ettr']:.2%}"
    assert f"有效训练时间：{ettr}" in printed(status, lang="zh")
    assert f"有效训练时间：{ettr}" in printed(explain, lang="zh")
    assert f"<b>{ettr}</b><span>有效训练时间" in printed(report, lang="zh", output=Path("-"))


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("version", sorted(path.name for path in STORED.iterdir()))
def test_all_outputs_count_a_failure_that_no_supervisor_recorded(root, printed, version):
    facts = agreed(root, stored_run(root, version), printed)
    assert facts["failures"] == 2
    assert 0 < facts["ettr"] < 0.05, "it trained for seconds and has been dead for ten minutes"


@pytest.mark.usefixtures("frozen")
def test_all_outputs_take_the_step_from_the_metrics_if_nothing_else_is_left(root, printed):
    run = stored_run(root)
    write_journal(run, events(run)[:3])
    finish(run, "cancelled")
    shutil.rmtree(run.checkpoints)
    shutil.rmtree(run.attempt(1).beats)
    assert agreed(root, run, printed)["step"] == max(merged(run)) == 132


def test_the_daemon_notices_a_deleted_checkpoint(root, tmp_path):
    finish(run := stored_run(root))
    stored_run(root, name="unreadable").config.write_text("[run")
    metrics, page, log = free_port(), free_port(), tmp_path / "log"
    arguments = ("supervise", "--root", root.path, "--metrics-port", metrics, "--page-port", page)
    daemon = Command(*arguments, env=os.environ | {"CIUIC_PAGE_TOKEN": TOKEN}, stdout=log, stderr=log)

    def shown():
        try:
            series, rows = samples(scrape(metrics)), json.loads(ask(page, "/picture")[2])["picture"]["rows"]
        except OSError:  # not listening yet
            return None
        return (
            series.get(("ciuic_run_checkpoint_last_valid_step", ("run", "stored"))),
            rows["stored"]["saved"],
            series.get(("ciuic_run_state", ("run", "unreadable"), ("state", "unknown"))),
            rows["unreadable"]["state"],
        )

    try:
        wait_for(lambda: shown() == (120, 120, 1, "unknown"), what=log.read_text, every_s=0.2)
        delete_checkpoints(run, 80, 120)
        wait_for(lambda: shown() == (40, 40, 1, "unknown"), what=log.read_text, every_s=0.2)
    finally:
        daemon.kill()


def test_a_journal_destroyed_after_the_end_is_noticed(root, monkeypatch):
    monkeypatch.setattr(unmanaged, "_REFRESH_S", 0)
    finish(run := stored_run(root))
    refresher, remembered = unmanaged.Refresher(root), [snapshot(run)]
    assert build_view(*refresher.refreshed(remembered)).state == "completed"
    run.journal.write_text("garbage\n")
    wait_for(lambda: build_view(*refresher.refreshed(remembered)).state == "unknown")


def test_polling_notices_a_lost_shard_behind_an_unchanged_manifest(root, monkeypatch):
    reader = CheckpointReader(run := stored_run(root))
    assert reader.poll({}).step == 120
    (checkpoint(run, 120) / "rank-0.json").unlink()
    later = time.monotonic() + 3600
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert reader.poll({}).step == 80


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_the_next_line_states_a_reason_once(root, printed, lang):
    stored_run(root)
    now, following = printed(explain, lang=lang).splitlines()[-2:]
    assert now.split("：" if lang == "zh" else ": ", 2)[2] not in following
    reasons = ("disk", "disk", because("twice", "disk"), Message("policy.backoff", reason="disk"), "other")
    actions = [Wait(until=1.0, reason=reason) for reason in reasons]
    line = next_line(build_view(look_at("r")), actions, lang)
    assert [line.count(word) for word in ("disk", "twice", "other")] == [1, 1, 1]


@pytest.mark.parametrize(
    ("reason", "word"),
    [
        (Message("detect.exit_pending", rank=1, node="n0"), "unknown"),
        (Message("signals.exit_pending", node="n0"), "unknown"),
        (Message("signals.active", count=2), "healthy"),
    ],
)
def test_a_run_is_not_called_healthy_while_an_exit_is_examined(reason, word):
    view = replace(build_view(look_at("r")), verdict=Verdict(kind=VerdictKind.HEALTHY, reason=reason))
    assert situation(view, "en") == f"{word}: {reason}"


def test_the_timeline_states_a_failure_once(root, printed):
    run, cause = stored_run(root), "the fuse has blown"
    failure = next(event for event in events(run) if event["kind"] == "judged")
    append(
        run,
        **{key: failure[key] for key in failure.keys() - {"seq", "time"}}
        | {"generation": 2, "reason": cause},
    )
    append(run, "state-changed", state="failed", **with_codes({"reason": because("giving up", cause)}))
    append(run, "attempt-ended", attempt=1, job_state="ended-failed", reason=cause)
    story = "\n".join(json.loads(printed(explain, as_json=True))["story"])
    assert (story.count(cause), story.count("giving up")) == (1, 1)


@pytest.mark.parametrize("state", ["paused", "cancelled"])
def test_a_reason_that_names_the_state_is_not_preceded_by_it(root, printed, state):
    append(stored_run(root), "state-changed", state=state, reason=f"{state} by li")
    assert f"Now: {state} by li" in printed(explain)


def test_a_pause_does_not_name_a_deleted_checkpoint(root, printed):
    reason = join([Message("request.paused_by", by="li"), Message("request.newest_checkpoint", step=120)])
    append(run := stored_run(root), "state-changed", state="paused", **with_codes({"reason": reason}))
    delete_checkpoints(run, 120)
    parts = json.loads(printed(status, as_json=True))["reason_args"]["parts"]
    assert [part["args"] for part in parts] == [{"by": "li"}, {"step": 80}]


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_status_truncates_an_endless_reason(root, printed, lang):
    append(stored_run(root), "state-changed", state="failed", reason="x; {0} {y} }{; " * 20_000)
    assert len(printed(status, lang=lang)) < 10_000


def test_the_dashboard_says_that_a_finished_run_is_unreadable(root):
    finish(run := stored_run(root))
    run.config.write_text("[run")
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    [note] = RunPageData(run, lambda: None).build(seen)["head"]["notes"]
    assert all(str(run.config) in text for text in note)


def silence(run):
    """Make it the run of a script that reports no progress and writes no checkpoints that ciuic knows."""
    kept = [event for event in events(run) if event["kind"] not in {"generation-resumed", "checkpoint-seen"}]
    zeros = {"judged": {"step": 0}, "recovered": {"step": 0, "repeated_steps": 0}}
    write_journal(run, [event | zeros.get(event["kind"], {}) for event in kept])
    for path in (run.checkpoints, run.metrics):
        shutil.rmtree(path)
    for path in run.attempt(1).path.glob("resume-*"):
        path.unlink()
    beat = read_beat(path := run.attempt(1).beat("0"))
    workers = tuple(replace(worker, step=0, phase=Phase.UNKNOWN) for worker in beat.workers)
    path.write_bytes(encode(replace(beat, workers=workers)))


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("state", ["running", "completed"])
def test_what_a_script_does_not_report_is_unknown(root, printed, state):
    silence(run := stored_run(root))
    if state == "completed":
        finish(run)
    facts = agreed(root, run, printed)
    assert (facts["step"], facts["ettr"]) == (None, None)
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    picture = RunPageData(run, lambda: None).build(seen)
    incident = picture["incidents"]["1.1"]
    assert (picture["head"]["moved_at"], incident["step"], incident["repeated_steps"]) == (None, None, None)
    assert picture["life"]["work"].keys() >= {"1.1 train", "1.2 train"}
    assert not any(key[0] == "ciuic_run_last_progress_timestamp_seconds" for key in exported([seen]))
    assert printed(status).split()[-1] == "-", "the step of the last rank"
    assert "steps repeated" not in printed(explain)


def test_alerts_without_a_receiver_are_off_not_failed(root, printed):
    stored_run(root)
    for output in (printed(status), printed(report, output=Path("-"))):
        assert "Alerts are off" in output
        assert "2 failed" not in output
    assert "undelivered" not in printed(status, "")


def test_a_run_that_cannot_be_formatted_does_not_break_the_run_list(root, printed):
    finish(stored_run(root))
    append(stored_run(root, name="bad-time"), "alerts-silenced", by="operator", until=1e30)
    append(stored_run(root, name="bad-bytes"), "state-changed", state="failed", reason="file \udcff")
    states = {row["run"]: row["state"] for row in check("runs", printed(status, "", as_json=True))["runs"]}
    assert states == {"stored": "completed", "bad-time": "unknown", "bad-bytes": "failed"}
    assert len(printed(status, "").splitlines()) == 4


def test_a_run_that_cannot_be_formatted_does_not_break_dashboard_or_metrics(root):
    for name in ("good", "bad"):
        stored_run(root, name=name)
    good, bad = look_at("good"), look_at("bad")
    broken = replace(bad.history, target_steps=10**400, state_at=math.nan)
    runs, log = [replace(bad, history=broken, shown=replace(bad.shown, at=math.nan)), good], []
    assert {name: row["state"] for name, row in fleet(runs)["rows"].items()} == {
        "bad": "unknown",
        "good": "running",
    }
    series = exported(runs)
    assert series["ciuic_run_step", ("run", "good")] == 100
    assert series["ciuic_run_state", ("run", "bad"), ("state", "unknown")] == 1
    publisher = DashboardPublisher(root, lambda: runs, log.append)
    try:
        publisher.ticked()
        pages = [json.loads(gzip.decompress(publisher.channel(seen.run).whole(60).data)) for seen in runs]
    finally:
        publisher.close()
    assert [page["picture"]["head"]["state"] for page in pages] == ["unknown", "running"], log
    assert len(log) == 1


def test_a_run_whose_files_hang_does_not_block_the_others(root, monkeypatch):
    runs = [stored_run(root, name=name) for name in ("hung", "good")]
    for run in runs:
        finish(run)
    release, observe, reads = threading.Event(), unmanaged.observe, []

    def hanging(run, *arguments):
        reads.append(run.run_id)
        if run.run_id == "hung":
            release.wait()
        return observe(run, *arguments)

    monkeypatch.setattr(unmanaged, "observe", hanging)
    monkeypatch.setattr(unmanaged, "_HUNG_S", 0.05)
    refresher, snapshots = unmanaged.Refresher(root), [snapshot(run) for run in runs]

    def saved():
        return [build_view(seen).checkpoint_step for seen in refresher.refreshed(snapshots)]

    wait_for(lambda: saved() == [None, 120])
    assert saved()[0] is None
    assert reads.count("hung") == 1
    release.set()
    wait_for(lambda: saved() == [120, 120])


def launch(run, source):
    """Make it the run of a launcher with ranks 4 and 5, whose agent sampled the loss in both generations."""
    silence(run)
    beat = read_beat(path := run.attempt(1).beat("0"))
    step = 40 if source is Source.LOG else 0
    ranks = tuple(replace(item, rank=item.rank + 4, step=step, source=source) for item in beat.workers)
    path.write_bytes(encode(replace(beat, workers=ranks, launched=True, world_size=2)))
    for generation, steps in ((1, (10, 20, 30)), (2, (21, 30, 40))) if step else ():
        writer = CurveWriter(run.metrics_of(1, generation))
        for number in steps:
            writer.note(number, generation + 1 / number, 0, float(number), loss_step=number)


@pytest.mark.usefixtures("frozen")
def test_a_logged_curve_is_shown_across_a_restart(root, printed):
    launch(run := stored_run(root), Source.LOG)
    assert agreed(root, run, printed)["step"] == 40
    metrics = check("report", printed(report, as_json=True))["metrics"]
    assert metrics["series"]["loss"]["step"] == [10, 20, 21, 30, 40]
    assert (metrics["done_again"]["step"], metrics["series"].keys()) == ([30], {"loss", "step_s"})
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    picture = RunPageData(run, lambda: None).build(seen)
    assert list(picture["curves"]["series"]["loss"]) == ["10", "20", "21", "30", "40"]
    assert picture["ranks"]["numbers"] == [row[0] for row in picture["ranks"]["rows"]] == [4, 5]
    names = {key[0] for key in exported([seen])}
    assert names & {"ciuic_run_loss", "ciuic_run_grad_norm", "ciuic_run_tokens_per_second"} == {
        "ciuic_run_loss"
    }
    assert "Signals: step and loss from the output" in printed(status)


@pytest.mark.usefixtures("frozen")
def test_nan_is_not_shown_as_the_last_good_loss(root, printed):
    launch(run := stored_run(root), Source.LOG)
    with run.metrics_of(1, 2).open("a") as rows:
        rows.write('{"step": 41, "steps": 1, "loss": null}\n{"step": 42, "steps": 1}\n')
    assert " NaN " in printed(status)
    [seen] = unmanaged.Refresher(root).refreshed([snapshot(run)])
    head = RunPageData(run, lambda: None).build(seen)["head"]
    assert (head["loss"], head["loss_nan"]) == (None, True)
    assert [str(value) for key, value in exported([seen]).items() if key[0] == "ciuic_run_loss"] == ["nan"]


@pytest.mark.usefixtures("frozen")
def test_status_names_signals_and_the_way_to_resume(root, printed):
    launch(stored_run(root), Source.ACTIVITY)
    facts = check("status", printed(status, as_json=True))
    assert (facts["signals"], facts["resume"], facts["step"]) == (["activity"], "none", None)
    assert [(item["rank"], item["step_known"]) for item in facts["ranks"]] == [(4, False), (5, False)]
    assert "Resumes: no known way; after a failure the command is run again" in printed(status)


@pytest.fixture
def script_facts(root, printed):
    launch(stored_run(root), Source.LOG)
    return check("status", printed(status, as_json=True)) | {"signals": [Source.LOG]}


def test_a_suggested_command_ends_its_line(script_facts, capsys):
    show_run(script_facts, None, "en", None, "Run:\nciuic resume demo\nThen wait.")
    assert "ciuic resume demo" in capsys.readouterr().out.splitlines()


def test_a_finished_program_without_steps_shows_its_restart_and_no_guess_at_its_signals(script_facts, capsys):
    script_facts["attempts"][-1]["generations"][-1]["cold"] = "other arguments"
    show_run(
        script_facts | {"state": "completed", "signals": [Source.PROCESS], "resumed": None}, None, "en", None
    )
    shown = capsys.readouterr().out
    assert "cold restart: other arguments" in shown
    assert "Signals" not in shown


@pytest.mark.usefixtures("frozen")
def test_signals_name_the_output_when_no_worker_does_any_more(root, printed):
    launch(run := stored_run(root), Source.ACTIVITY)
    path = run.attempt(1).beat("0")
    path.write_bytes(encode(replace(read_beat(path), training=TrainingStatus(step=40, logged=True))))
    assert "Signals: step and loss from the output" in printed(status)
