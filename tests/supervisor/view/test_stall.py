"""Every output shows a stall, while the run's state stays `running`."""

import json
from dataclasses import replace

import pytest
from prometheus_client import generate_latest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import Phase, Source
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.goodput import lost_time
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.dashboard.snapshots import RunPageData
from ciuic.supervisor.report.facts import stalls
from ciuic.supervisor.service.exporter import _Runs
from ciuic.supervisor.view.labels import headline
from ciuic.supervisor.view.last_poll import PollResult, RunSeen
from ciuic.supervisor.view.outputs import rendered
from ciuic.supervisor.view.run_view import build_view
from ciuic.supervisor.view.status import status_output
from ciuic.supervisor.view.summary import recommendation
from tests.supervisor.core.make import NOW, history, node, seen, worker
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.schemas import check
from tests.supervisor.service.test_exporter import samples


def paused(idle_s: float) -> RunSeen:
    config = config_of(job={"nodes": 2, "ranks_per_node": 1})
    observation = seen(
        node(0, worker(0, idle_s=idle_s, phase=Phase.BACKWARD)), node(1, worker(1, idle_s=idle_s))
    )
    verdict = judge(observation, history(), config, NOW)
    digest = {"en": "rank 1 in validate", "zh": "rank 1 validate"}
    stacks = ev.EvidenceKept(attempt=1, generation=1, path="stacks", order="stall-0001", digest=digest)
    past = history(judgement(observation, verdict), stacks) if verdict.told else history()
    shown = PollResult(at=NOW, observation=observation, verdict=verdict, actions=(), config=config)
    return RunSeen(run="r", history=past, shown=shown)


def test_status_dashboard_and_prometheus_show_a_stall(root) -> None:
    facts = check("status", json.dumps(rendered(status_output(build_view(paused(20.0))))))
    assert (facts["state"], facts["since"], headline(facts, "en")[0]) == ("running", NOW - 20, "◆ Stalled")
    assert facts["stall"] == {
        "idle_s": 20,
        "limit_s": 8,
        "hang_s": 300,
        "setting": "monitor.step_s",
        "working": False,
        "phase": "forward",
        "suspects": [1],
        "evidence": "stacks",
    }
    assert build_view(paused(2.0)).stall is None
    page = json.dumps(RunPageData(bare_run(root, "r"), lambda: None).build(paused(20.0)))
    assert all(text in page for text in ('"stalled"', "rank 1 in validate", "raise monitor.step_s"))
    for idle_s, value in ((2.0, 0), (20.0, 1)):
        metrics = generate_latest(_Runs(lambda idle_s=idle_s: [paused(idle_s)], "1", None)).decode()
        assert samples(metrics)["ciuic_run_stalled", ("run", "r")] == value


def test_an_open_stall_counts_as_lost_time_until_training_goes_on() -> None:
    stalled = paused(100.0)
    for past in (stalled.history, history()):  # with and without a supervisor
        view = build_view(replace(stalled, history=past))
        assert (view.time.lost_s, round(view.ettr, 2)) == (100, 0.9)
    assert lost_time(stalled.history, stalled.observation, NOW).lost_s == 100, "as in the digest"
    assert build_view(replace(paused(2.0), history=stalled.history)).ettr == 1


@pytest.mark.parametrize(
    ("later", "job_state", "lost_s"),
    [
        ((), "ended-cancelled", 101),
        ((), "ended-ok", 0),
        ((ev.CheckpointSeen(step=50, attempt=1, generation=1),), "ended-cancelled", 0),
    ],
    ids=["cancelled", "completed", "trained on without a supervisor"],
)
def test_a_stall_that_lasts_until_the_job_is_stopped_stays_lost(later, job_state, lost_s) -> None:
    run = paused(100.0)
    ended = ev.AttemptEnded(attempt=1, job_state=job_state, reason="")
    past = history(judgement(run.observation, run.shown.verdict), *later, ended)
    assert lost_time(past, run.observation, NOW).stalled_s == lost_s
    assert [item["ended_at"] - item["started_at"] for item in stalls(past)] == [lost_s] * bool(lost_s)


def test_a_stopped_process_has_its_own_duration_and_counts_as_lost_time() -> None:
    run = paused(2.0)
    frozen = worker(1, idle_s=5.0, os_state="T", stopped_s=5.0, source=Source.FRAMEWORK)
    observation = seen(node(0, worker(0, idle_s=5.0, source=Source.FRAMEWORK)), node(1, frozen))
    verdict = judge(observation, run.history, run.shown.config, NOW)
    view = build_view(replace(run, shown=replace(run.shown, observation=observation, verdict=verdict)))
    assert headline(status_output(view), "en")[0] == "◆ Process stopped"
    assert (view.since, view.time.lost_s) == (NOW - 5, 5)


def test_the_advice_names_the_ceiling() -> None:
    def advice(source: Source, phase: Phase, inactive_s: float) -> str:
        state = {"source": source, "phase": phase, "idle_s": 60.0, "inactive_s": inactive_s}
        observation = seen(
            *(
                node(n, worker(n, **state), training=TrainingStatus(live=True, ranks=1, stepping=True))
                for n in (0, 1)
            )
        )
        run = paused(2.0)
        verdict = judge(observation, run.history, run.shown.config, NOW)
        shown = replace(run.shown, observation=observation, verdict=verdict)
        return recommendation(build_view(replace(run, shown=shown)), "ciuic")

    for inactive_s in (0, 60):
        assert advice(Source.FRAMEWORK, Phase.UNKNOWN, inactive_s).endswith("raise monitor.save_s.")
    assert advice(Source.PROGRAM, Phase.FORWARD, 0).endswith("raise monitor.step_s.")
