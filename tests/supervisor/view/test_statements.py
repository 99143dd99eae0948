"""The outputs claim no more than is known, and give advice that fits the run."""

import json
import time
from dataclasses import replace

import pytest
from rich.console import Console

from ciuic.cli.supervision.commands.report import report
from ciuic.cli.supervision.commands.status import status
from ciuic.cli.supervision.follow import backoff_line
from ciuic.cli.supervision.run_list import runs_view
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.formats.run_id import command_record, own_supervisor_folder
from ciuic.messages import with_codes
from ciuic.states import JobState, Source
from ciuic.supervisor.adapters import leadership
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic.supervisor.core.alerting.failures import failed
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.actions import SetState
from ciuic.supervisor.core.model.observation import LogLine
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.commands.sigterm import continued_alert
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.view.labels import headline, signals_line
from ciuic.supervisor.view.load import Reading
from ciuic.supervisor.view.run_view import view_of
from ciuic.supervisor.view.status import run_row
from ciuic.supervisor.view.timeline import story
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, write_entry
from tests.supervisor.core.make import BEGUN, NOW, events, exit_of, failure, history, node, seen
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.view import stored
from tests.supervisor.view.test_run_view import printed  # noqa: F401

CONFIG = config_of(job={"nodes": 2, "ranks_per_node": 1})
STARTING = fold(events(*BEGUN[:4], ev.StateChanged(state="starting", reason="")))
ENDED = ev.AttemptEnded(attempt=1, job_state=JobState.ENDED_FAILED, reason="")


def shown_state(run, observation, **supervision):
    verdict = judge(observation, STARTING, CONFIG, NOW)
    reading = Reading(
        run=run, config=CONFIG, events=(), history=STARTING, observation=observation, verdict=verdict
    )
    return headline(run_row(view_of(reading, NOW, **supervision)), "en")[0]


def alert_of(observation):
    verdict = judge(observation, history(), CONFIG, NOW)
    return failed(history(), CONFIG, judgement(observation, verdict), "attempt", None, 2).full_text["en"]


def on_terminal(root, listed):
    console = Console(width=400)
    with console.capture() as capture:
        console.print(runs_view(json.loads(listed)["runs"], root.path, None, "en", 400))
    return capture.get()


def test_an_unsupervised_crash_is_not_shown_as_starting(root):
    assert shown_state(bare_run(root), seen(exits=(exit_of(1, -9),)), supervised=False) == "✖ Crashed"


def test_the_recorded_state_counts_once_the_supervisor_has_written_one(root):
    run = bare_run(root)
    assert shown_state(run, seen(), supervised=True, supervised_since=NOW - 1) == "● Training"
    assert shown_state(run, seen(), supervised=True, supervised_since=1.0) == "◔ Starting"


def test_status_does_not_fall_back_to_an_old_state_while_a_supervisor_starts(root, printed, monkeypatch):  # noqa: F811
    run = stored.stored_run(root)
    stored.write_journal(run, stored.events(run)[:3])
    holder = leadership.Holder(host="h", boot="", pid=1, epoch=1, since=time.time())
    monkeypatch.setattr(leadership, "current_holder", lambda _: holder)
    assert json.loads(printed(status, as_json=True))["state"] == "running"
    assert json.loads(printed(status, "", as_json=True))["runs"][0]["state"] == "running"
    assert json.loads(printed(report, as_json=True))["state"] == "running"


def test_the_signals_line_promises_no_phases():
    assert "phase" not in signals_line([Source.FRAMEWORK], saves=False), "a loop with `keep` has none"


@pytest.mark.parametrize("rank", [0, 1])
def test_an_alert_quotes_only_the_log_of_the_rank_that_failed(rank):
    line = LogLine(entry="nccl-warn-other", node=f"n{rank}", rank=rank, remark=True, text="NCCL WARN socket")
    assert (line.text in alert_of(seen(exits=(exit_of(1, -9),), logs=(line,)))) == (rank == 1)


def test_an_alert_says_that_launched_ranks_share_their_output():
    exits = (exit_of(1, -9, last_lines=("loss 2.0",)),)
    assert "Last line: loss 2.0" in alert_of(seen(exits=exits))
    launched = (node(n, launched=True, world_size=2) for n in (0, 1))
    assert "Last line (the ranks share this output): loss 2.0" in alert_of(seen(*launched, exits=exits))


def test_a_script_may_resume_from_checkpoints_that_are_not_known():
    assert "unless the program resumes by itself" in alert_of(seen(exits=(exit_of(1, -9),)))
    assert "unless it resumes by itself" in continued_alert(history(), anew=True).text["en"]
    hooked = history(ev.ResumeMethodFound(method="hook", reason=""))
    assert "unless" not in failed(hooked, CONFIG, failure(), "attempt", None, 2).text["en"]


def test_following_shows_the_delay_of_a_restart():
    config = config_of(supervisor={"backoff_s": 60})
    first = (failure(), ev.StateChanged(state="recovering", reason=""))
    second = (*first, replace(BEGUN[3], generation=2), failure(generation=2, step=9))
    assert "no restart for" in backoff_line(history(*second), config, 9_011.0)
    assert not backoff_line(history(*second), config, NOW)
    assert not backoff_line(
        history(*second), config_of(supervisor={"backoff_s": 60, "max_failures": 2}), 9_011.0
    )
    for bodies in (first, (*second, ev.StateChanged(state="failed", reason=""))):
        assert not backoff_line(history(*bodies), config, 9_011.0)


def test_a_scripts_checkpoints_are_dated_by_their_files(root):
    run = bare_run(root)
    run.saves.mkdir(parents=True)
    for step, written in ((10, 1300), (20, 1600)):
        save = LedgerEntry(Kind.SAVED, 1, 1, serial=1000 * 10**9 + step, training="t", step=step)
        write_entry(str(run.saves), replace(save, files={"copied": [1, 5], "weights": [1, written * 10**9]}))
    reader = SavesReader(run)
    reader.refresh()
    assert reader.checkpoint().saved_at == (1600, 1300)


def test_the_list_keeps_the_cause_of_a_failed_run_that_was_cancelled(root, printed):  # noqa: F811
    past = history(failure(), ev.StateChanged(state="failed", reason="the fuse has blown"), ENDED)
    observation = seen(requests=(Request(id="1", kind=RequestKind.CANCEL, by="li"),))
    actions = decide(past, observation, judge(observation, past, CONFIG, NOW), CONFIG, NOW)
    [change] = [item for item in actions if isinstance(item, SetState)]
    stored.append(
        stored.stored_run(root), "state-changed", state=change.state, **with_codes({"reason": change.reason})
    )
    for output in (printed(status, ""), on_terminal(root, printed(status, "", as_json=True))):
        assert "cancelled by li after it had failed: the fuse has blown" in output


def test_a_completed_job_is_not_said_to_have_exited_with_an_error():
    line = story(events(*BEGUN, ev.StateChanged(state="completed", reason=""), ENDED))[-1]
    assert line.endswith("the training is complete, although its job is recorded as failed")


def test_the_list_advises_supervise_only_for_the_runs_that_it_would_manage(root, printed):  # noqa: F811
    def advice():
        output = on_terminal(root, printed(status, "", as_json=True))
        return "supervise --root" in output, "for stored: start the run's command again" in output

    run = stored.stored_run(root)
    own_supervisor_folder(run).mkdir(parents=True)
    command_record(run).write_text("{}")
    assert advice() == (False, True)
    other = stored.stored_run(root, name="other")
    assert advice() == (True, True)
    stored.finish(other)
    assert advice() == (False, True)
