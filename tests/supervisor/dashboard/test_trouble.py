"""What the dashboard and the report show of a stall, of a run that has failed for good, and of Slurm's states."""

import json
import re
from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import encode
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.evidence import Frame, NodeEvidence, Thread, WorkerEvidence, write_evidence
from ciuic.messages import Message
from ciuic.states import AgentPhase, JobState, Source
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.report.page import page as report_page
from ciuic.supervisor.view.last_poll import RunSeen
from tests.supervisor.core.make import BEGUN, bare, events, failure
from tests.supervisor.dashboard.scenes import history_of, look_at, page_of
from tests.supervisor.dashboard.test_browser import text_of, view, visit  # noqa: F401
from tests.supervisor.report.facts import report_of
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.view.stored import append, crash, stored_run

OUT_OF_MEMORY = (
    "rank 1 on n1 failed: torch.OutOfMemoryError: CUDA out of memory. "
    + "Tried to allocate 2.00 GiB, of which 1.20 GiB is reserved but unallocated. " * 8
    + "(after step 7)"
)


def changed(seen, config=None, **changes):
    observation, config = replace(seen.shown.observation, **changes), config or seen.shown.config
    verdict = judge(observation, seen.history, config, seen.shown.at)
    return replace(seen, shown=replace(seen.shown, observation=observation, verdict=verdict, config=config))


def cells(view, selector):  # noqa: F811
    return [text.strip() for text in view.locator(f"{selector} td").all_text_contents()]


def test_a_stall_shows_in_the_ranks_the_timeline_and_the_stacks(root, view):  # noqa: F811
    run = bare_run(root, "r-1")
    odd = {rank: {"idle_s": 60.0, "source": Source.FRAMEWORK, "step": 100 - rank} for rank in (0, 1)}
    seen = look_at("r-1", nodes=1, size=2, odd=odd)
    stall = judgement(seen.shown.observation, seen.shown.verdict)
    assert stall.verdict == "stalled"
    place = run.attempt(1).evidence(1) / "stall-0001"
    stacks = [
        (Thread(name="MainThread", frames=(Frame(name=name, file="train.py", line=9),)),)
        for name in ("backward", "wait_for_storage_lock")
    ]
    workers = tuple(
        WorkerEvidence(rank=n, pid=n + 1, os_state="S", source="signal", threads=stacks[n]) for n in (0, 1)
    )
    place.mkdir(parents=True)
    write_evidence(place, NodeEvidence(node="n0", attempt=1, generation=1, why="", workers=workers))
    kept = ev.EvidenceKept(attempt=1, generation=1, path=str(place), order=place.name, nodes=("n0",))
    history = history_of("r-1", 1, at=seen.shown.at - 600)
    history = fold((ev.Event(seq=9, time=seen.shown.at, epoch=1, body=it) for it in (stall, kept)), history)
    with page_of(root, lambda: [replace(seen, history=history)]) as (_, port):
        visit(view, port, "#/r-1")
        view.locator("#ranks tbody tr").nth(1).wait_for()
        assert cells(view, "#ranks tbody")[3::7] == ["suspect", "waiting longer than usual"]
        view.locator(".life rect.stalled").hover()  # fails if the training covers it
        assert "wait_for_storage_lock" in text_of(view, "#stacks")
        assert "current stall" in text_of(view, "#stacks")
        assert re.search(r"stalled.*no progress.*ongoing", text_of(view, "#notices"), re.DOTALL)
        assert "`" not in text_of(view, "div.verdict")
        for table in ("#ranks", "#stacks"):
            gaps = view.locator(f"{table} tbody td.n + td:not(.n)").evaluate_all(
                "all => all.map(one => parseFloat(getComputedStyle(one).paddingLeft))"
            )
            assert min(gaps) > 8, "a number and the text after it do not touch"


def test_a_failed_run_shows_its_whole_reason_and_offers_to_resume(root, view):  # noqa: F811
    bare_run(root, "r-1")
    notice = ev.Noticed(
        attempt=1, generation=1, verdict="diverging", cause="nan", reason="NaN", step=5, signature=""
    )
    banner = "W0109 05:18:45.311000 25410 torch/distributed/run.py:874] *****"
    lines = (banner, "torch.OutOfMemoryError: CUDA out of memory", "rank 1 ended: SIGKILL (signal 9)")
    ended = ev.StateChanged(state="failed", reason=OUT_OF_MEMORY)
    history = history_of("r-1", 2, notice, failure(reason=OUT_OF_MEMORY, lines=lines), ended, at=1000.0)
    view.context.grant_permissions(["clipboard-read", "clipboard-write"])
    runs = [look_at("r-1", history=history)]
    with page_of(root, lambda: runs) as (page, port):
        visit(view, port, "#/r-1")
        assert text_of(view, ".verdict .reason") == OUT_OF_MEMORY
        assert OUT_OF_MEMORY in text_of(view, "#incidents")
        assert "ongoing" not in text_of(view, "#notices")
        assert "rank 1 ended" not in view.locator("main").text_content(), (
            "the reason says it, in both languages"
        )
        assert text_of(view, ".verdict pre") == lines[1]
        view.locator(".command button").click()
        view.locator(".command button", has_text="opied").wait_for()
        assert view.evaluate("navigator.clipboard.readText()") == "ciuic resume r-1"
        runs[0] = look_at("r-1")
        page.ticked()
        view.locator(".command code", has_text="ciuic explain").wait_for()
        assert text_of(view, ".command button") == "copy"


def test_the_last_failure_of_a_failed_run_is_the_same_in_the_dashboard_and_the_report(root, view):  # noqa: F811
    run = stored_run(root)
    crash(run)
    append(run, "attempt-ended", after=2.1, attempt=1, job_state="ended-failed", reason="ended")
    append(run, "state-changed", state="failed", reason="ended")
    seen = RunSeen(run=run.run_id, history=fold(JournalReader(run.journal).new()))
    with page_of(root, lambda: [seen]) as (_, port):
        visit(view, port, f"#/{run.run_id}")
        view.locator("#incidents tbody tr").nth(1).wait_for()
        shown, restarts = cells(view, "#incidents tbody tr:first-child"), view.locator("rect.restart").count()
        view.goto("about:blank")
    facts = report_of(run)
    view.set_content(report_page(facts, "en"))
    reported = cells(view, "table:has(th:text-is('detection')):has(th:text-is('reason')) tbody tr:last-child")
    assert [shown[at] for at in (1, 3, 5, 6, 7)] == [reported[at] for at in (1, 3, 5, 6, 7)]
    assert (shown[5], facts["incidents"][-1]["restart_s"]) == ("-", None), "no restart has followed"
    assert re.search(r"\d", shown[7])
    assert f"ciuic resume {run.run_id}" in text_of(view, "header .next")
    assert restarts == view.locator("rect.restart").count() == 2, "both parts of the first restart"


def test_the_report_ends_each_generation_and_its_sums_add_up(root, view):  # noqa: F811
    run = stored_run(root)
    append(run, "attempt-ended", attempt=1, job_state="ended-ok", reason="ended")
    append(run, "state-changed", state="completed", reason="ended")
    facts = json.loads(json.dumps(report_of(run)))
    facts["effective_time"]["queue_s"] = 50.0  # the first job's wait belongs to no fault
    view.set_content(report_page(facts, "en"))
    assert cells(view, "table:has(th:text-is('to step')) tbody tr:last-child")[4] == str(facts["step"])
    causes = "table:has(th:text-is('faults')) tbody"
    assert cells(view, f"{causes} tr:first-child")[1:] == cells(view, f"{causes} tr:last-child")[1:]


def test_the_report_counts_a_failed_restart_under_its_own_cause_and_a_paused_job_as_training(root, view):  # noqa: F811
    run = bare_run(root, "r-1")
    run.attempt(1).path.mkdir()
    at = {"attempt": 2, "members": ("n0",), "master": "n0", "port": 1}
    timed = [
        *((0, body) for body in BEGUN),
        (100, ev.AttemptEnded(attempt=1, job_state="ended-failed", reason="paused")),
        (200, ev.AttemptIntended(attempt=2, tag="t", reason="")),
        (200, ev.GenerationWent(generation=1, **at)),
        (210, failure(attempt=2, cause="signal")),
        (211, ev.GenerationWent(generation=2, **at)),
        (212, failure(attempt=2, generation=2, cause="checkpoint")),
        (213, ev.StateChanged(state="failed", reason="")),
    ]
    lines = (ev.Event(seq=n, time=1000.0 + at, epoch=1, body=it) for n, (at, it) in enumerate(timed, 1))
    run.journal.write_bytes(b"".join(map(encode, lines)))
    view.set_content(report_page(report_of(run), "en"))
    assert cells(view, "table:has(th:text-is('faults')) tbody")[1::6] == ["1", "1", "2"]
    assert view.locator(".tiles div", has_text="longest").locator("b").inner_text() == "100 s"


def test_the_report_shows_the_steps_that_a_generation_has_trained(root, view):  # noqa: F811
    """It was first seen at step 2, and trained on with NaN from step 25 to 90."""
    run = bare_run(root, "r-1")
    run.attempt(1).path.mkdir()
    first = ev.GenerationResumed(attempt=1, generation=1, step=2, exact=False)
    bodies = (
        *BEGUN[:4],
        first,
        failure(step=25, limits={"seen": 90}),
        ev.StateChanged(state="failed", reason=""),
    )
    run.journal.write_bytes(b"".join(map(encode, events(*bodies))))
    run.metrics_of(1, 1).write_text("".join(f'{{"step": {n}, "loss": {n}}}\n' for n in range(3, 25)))
    view.set_content(report_page(report_of(run), "en"))
    assert cells(view, "table:has(th:text-is('to step')) tbody")[4] == "90"
    assert not view.locator("path.resumed").count(), "it has never resumed"


SLURM = {"executor": "slurm", "nodes": 2, "ranks_per_node": 8, "spare_nodes": 1}


@pytest.mark.parametrize(
    ("job", "word", "reason"),
    [
        (QueueReading(state=JobState.PENDING, reason="Resources", job_id="77"), "Pending", "Resources"),
        (QueueReading(state=JobState.HELD, reason="SUSPENDED", job_id="77"), "Suspended", "77"),
    ],
    ids=["queued", "suspended"],
)
def test_a_job_that_slurm_does_not_run_is_not_green(root, view, job, word, reason):  # noqa: F811
    bare_run(root, "r-1")
    seen = look_at("r-1")
    nodes = tuple(replace(node, silent_s=100.0) for node in seen.shown.observation.nodes if job.suspended)
    if not job.suspended:
        begun = (
            ev.RunCreated(run="r-1", config_digest="", version="0", target_steps=10, target_tokens=0),
            ev.AttemptIntended(attempt=1, tag="t", reason=Message("detect.no_attempt")),
            ev.AttemptSubmitted(attempt=1, job_id="77"),
        )
        seen = replace(
            seen, history=fold(ev.Event(seq=1, time=seen.shown.at, epoch=1, body=it) for it in begun)
        )
    with page_of(root, lambda: [changed(seen, config_of(job=SLURM), job=job, nodes=nodes)]) as (_, port):
        visit(view, port, "#/r-1")
        assert word in text_of(view, ".verdict .word")
        assert reason in text_of(view, ".verdict .reason")
        assert not view.locator(".verdict.ok").count()
        assert "progressing" not in text_of(view, "main")


def test_a_spare_is_not_counted_as_ranks_that_are_missing(root, view):  # noqa: F811
    bare_run(root, "r-1")
    seen = look_at("r-1")
    nodes = (*seen.shown.observation.nodes, bare(2, phase=AgentPhase.READY))
    with page_of(root, lambda: [changed(seen, config_of(job=SLURM), nodes=nodes)]) as (_, port):
        visit(view, port, "#/r-1")
        view.locator(".verdict.ok").wait_for()
        assert text_of(view, "#ranks .legend") == "progressing: 16"
