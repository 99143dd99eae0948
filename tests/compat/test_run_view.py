"""The released functions that `RunView` supersedes still give its results."""

import time

from supervisor.core.lost_time import lost_time
from supervisor.core.status import status
from supervisor.page.over import OverBefore
from supervisor.page.present import group_of, head, row
from supervisor.reading import read
from supervisor.report.make import report_facts
from supervisor.seen import RunSeen

from contract.layout import Root
from supervisor import commands_looking, outlook, telling, words
from supervisor.report import words as report_words
from supervisor.report.curves import read_curves
from supervisor.report.facts import facts
from tests.supervisor.view.stored import events, finish, stored_run, write_journal


def test_a_finished_run(tmp_path):
    root, now = Root(path=tmp_path), time.time()
    finish(run := stored_run(root), "cancelled")
    reading = read(run, now, now, slurm=None)
    history, observation, verdict = reading.history, reading.observation, reading.verdict
    current, lost = status(history, observation, verdict, now), lost_time(history, observation, now)
    assert current["step"] == commands_looking.facts_of(reading, "zh", seen=True)["step"] == 131
    report = facts(current, history, reading.config, reading.events, lost, read_curves(run), now)
    assert report | {"alerts": None} == report_facts(run, now, now) | {"alerts": None}
    assert telling.meaning(history, observation, verdict, "en") == "cancelled: ended"
    assert commands_looking.advice_of(reading, "zh").startswith("不会自行继续")
    [seen] = OverBefore(root, lambda: None).looked_at([RunSeen(run=run.run_id, history=history)])
    assert (group_of(seen), row(seen)["saved"]) == ("done", 120)
    assert head(seen, None)["effective"] == current["ettr"]


def test_a_run_that_was_never_supervised(tmp_path):
    run, now = stored_run(Root(path=tmp_path)), time.time()
    write_journal(run, events(run)[:3])
    reading = read(run, now, now, slurm=None)
    assert outlook.as_seen(reading, now).history.state == "running"
    history = outlook.recorded(reading, now)
    assert history.open_failure.verdict.reason == reading.verdict.reason
    reason = telling.reason_of(reading.history, reading.observation, reading.verdict, "zh")
    assert not reason.isascii()
    assert any(reason in line for line in telling.coming(outlook.coming(reading, now), "zh", history))


def test_label_tables_keep_their_keys_and_shape():
    assert words.STATES["running"] == ("Training", "训练中", "●", "green")
    assert {"yours-alone", "val_loss", "save-problem", "Submit", "no-receiver"} <= words.TEXTS.keys()
    assert words.text("none", "en", place="runs") == "No runs under runs."
    assert report_words.say("loss", "zh") == report_words.TEXTS["loss"][1] == "损失"
