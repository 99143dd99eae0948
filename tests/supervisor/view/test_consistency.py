"""Status, explain, report and alerts agree on restarts, suspensions and the ends of attempts."""

import re
from dataclasses import replace

import pytest

from ciuic.cli.supervision.commands.explain import explain
from ciuic.cli.supervision.commands.report import report
from ciuic.cli.supervision.commands.status import status
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.states import JobState
from ciuic.supervisor.core.alerting import failures
from ciuic.supervisor.core.alerting.digest import digests
from ciuic.supervisor.core.model.goodput import lost_time, seconds_per_step
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.policy import observed_events, suspensions
from ciuic.supervisor.view.timeline import story
from tests.supervisor.core.make import BEGUN, failure, node, seen, worker
from tests.supervisor.runs import config_of
from tests.supervisor.schemas import check
from tests.supervisor.view.stored import append, stored_run
from tests.supervisor.view.test_run_view import printed  # noqa: F401

START = 1000.0
SUSPENDED = QueueReading(state=JobState.HELD, reason="SUSPENDED")
NEW_SUPERVISOR = ev.SupervisorStarted(host="h", pid=1, version="0")
ENDED = ev.AttemptEnded(attempt=1, job_state=JobState.ENDED_FAILED, reason="")


class Journal:
    """Of a run that began to train at second 0."""

    def __init__(self) -> None:
        self.events: list[ev.Event] = []
        self.add(0, *BEGUN)

    @property
    def history(self):
        return fold(self.events)

    def add(self, second, *bodies):
        for body in bodies:
            self.events.append(ev.Event(seq=len(self.events) + 1, time=START + second, epoch=1, body=body))

    def poll(self, second, observation):
        self.add(second, *suspensions.new_events(self.history, observation, START + second))

    def suspend(self, start, end):
        self.poll(start + 5, at_step(100, silent_s=5.0, job=SUSPENDED))
        self.poll(end - 1, at_step(100, silent_s=end - 1 - start, job=SUSPENDED))
        self.poll(end, at_step(100))

    def recover(self, second, attempt, generation):
        at = {"attempt": attempt, "generation": generation}
        self.add(second - 3, ev.GenerationWent(**at, members=("n0", "n1"), master="n0", port=1))
        self.add(second - 1, ev.GenerationResumed(**at, step=100))
        observation = seen(*(node(n, worker(n, step=101), **at) for n in (0, 1)), **at, resume_step=100)
        self.add(second, observed_events.recovered(self.history, observation, START + second))
        return observation

    def lines(self, lang="en"):
        return [line.partition("Z  ")[2] for line in story(self.events, lang)[len(BEGUN) :]]


def at_step(step, silent_s=0.0, **changes):
    return seen(*(node(n, worker(n, step=step), silent_s=silent_s) for n in (0, 1)), **changes)


def test_a_restart_excludes_the_queue_in_every_output():
    run = Journal()
    run.add(100, failure(step=100), ENDED, ev.AttemptIntended(attempt=2, tag="t", reason=""))
    run.add(101, ev.AttemptSubmitted(attempt=2, job_id="78"))
    observation = run.recover(126, attempt=2, generation=1)
    [cost] = lost_time(run.history, observation, START + 200).faults
    assert (cost.fault.restart_s, cost.restart_s, cost.queue_s) == (26, 4, 22)
    alert = failures.recovered(run.history, cost.fault).text
    for lang in ("en", "zh"):
        for text in (run.lines(lang)[-1], alert[lang]):
            assert set(re.findall(r"\d+\.0\b", text)) == {"0.0", "4.0", "22.0"}
    config = config_of(alerts={"wecom": [{"digest": "00:20", "time_zone": "UTC"}]})
    [digest] = digests(run.history, observation, config, START + 200)
    assert "lost 4 s" in digest.text["en"]


def test_a_suspension_is_shown_and_is_not_training():
    run = Journal()
    run.suspend(50, 350)
    assert run.lines() == ["Slurm suspended the job of attempt 1", "the suspension ended after 300 s"]
    assert seconds_per_step(run.history, at_step(100), START + 400) == 1.0
    run.add(400, failure(step=100))
    observation = run.recover(500, attempt=1, generation=2)
    time = lost_time(run.history, observation, START + 500)
    assert (time.elapsed_s, time.suspended_s, time.ratio) == (200, 300, 0.5)


def test_a_suspension_during_a_recovery_is_not_restart_time():
    run = Journal()
    run.add(100, failure(step=100))
    run.suspend(102, 402)
    assert lost_time(run.history, at_step(100), START + 405).open_fault.restart_s == 5
    observation = run.recover(410, attempt=1, generation=2)
    time = lost_time(run.history, observation, START + 410)
    assert (time.elapsed_s, time.lost_s) == (110, 10)
    assert run.lines()[-1].endswith(
        "restart 10.0 s, 0 steps repeated; 10.0 s lost; another 300.0 s suspended by Slurm"
    )


@pytest.mark.parametrize(
    ("job", "elapsed_s"), [(SUSPENDED, 100), (QueueReading(state=JobState.UNKNOWN), 100), (seen().job, 900)]
)
def test_an_open_suspension_counts_unless_the_job_is_seen_to_run(job, elapsed_s):
    run = Journal()
    run.poll(100, at_step(100, job=SUSPENDED))
    run.poll(200, at_step(100, job=QueueReading(state=JobState.UNKNOWN)))
    assert lost_time(run.history, at_step(100, job=job), START + 900).elapsed_s == elapsed_s


@pytest.mark.parametrize(("still_suspended", "suspended_s"), [(True, 800), (False, 0)])
def test_a_new_supervisor_counts_only_a_suspension_whose_end_it_sees(still_suspended, suspended_s):
    run = Journal()
    run.poll(100, at_step(100, job=SUSPENDED))
    run.add(500, NEW_SUPERVISOR)
    if still_suspended:
        run.poll(500, at_step(100, job=SUSPENDED))
    run.poll(900, at_step(100))
    assert lost_time(run.history, at_step(100), START + 1000).suspended_s == suspended_s
    assert ("unknown" in run.lines()[-1]) != still_suspended


def test_consecutive_suspensions_are_one_line():
    run = Journal()
    for start in (30, 90, 150):
        run.suspend(start, start + 30)
    assert run.lines() == ["Slurm suspended the job 3 times, for 90 s in total"]


def test_the_commands_show_a_suspension(root, printed, tmp_path):  # noqa: F811
    run = stored_run(root)
    assert check("report", printed(report, as_json=True))["effective_time"]["suspended_s"] == 0
    append(run, "job-suspended", attempt=1, since_s=1.0)
    append(run, "suspension-ended", attempt=1, suspended_s=2.0)
    assert "the suspension ended after 2 s" in printed(explain)
    assert check("report", printed(report, as_json=True))["effective_time"]["suspended_s"] == 2
    printed(report, output=tmp_path / "report.html")
    assert "<span>suspended by Slurm</span>" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(
    ("before", "requested"),
    [
        ([ev.StateChanged(state="paused", reason="")], True),
        ([ev.CancelIntended(attempt=1, reason=""), ev.StateChanged(state="cancelled", reason="")], True),
        ([failure(), ev.CancelIntended(attempt=1, reason="")], True),
        ([failure()], False),
        ([failure(), ev.StateChanged(state="paused", reason="")], False),
    ],
    ids=["pause", "cancel", "for a new attempt", "crash", "crash while pausing"],
)
def test_only_an_exit_that_nobody_requested_is_called_non_zero(before, requested):
    run = Journal()
    run.add(100, *before, ENDED)
    assert (run.lines()[-1] == "attempt 1 ended as requested") == requested
    assert ("non-zero" in run.lines()[-1]) != requested
    tail = story(run.events[len(BEGUN) :])  # as the dashboard shows a long run
    assert tail[-1].endswith(run.lines()[-1])
    run.events[-1] = replace(run.events[-1], body=replace(ENDED, job_state=JobState.ENDED_NODE))
    assert "lost a node" in run.lines()[-1]


def test_a_paused_attempt_does_not_show_an_earlier_failure_after_the_resume(root, printed):  # noqa: F811
    run = stored_run(root)
    append(run, "generation-intended", attempt=1, generation=2, members=["0"], reason="an earlier failure")
    append(run, "state-changed", state="paused", reason="paused by alice")
    append(run, "attempt-ended", attempt=1, job_state="ended-failed", reason="paused by alice")
    append(run, "state-changed", state="pending", reason="resumed by alice")
    append(run, "attempt-intended", attempt=2, tag="t", reason="resumed by alice")
    assert "paused by alice" in printed(status)
    assert "an earlier failure" not in printed(status)
