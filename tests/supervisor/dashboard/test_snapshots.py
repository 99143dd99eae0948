"""What is painted: changes between pictures, curves as they grow, the map of ranks, and the past of a run."""

import copy
import json
import math
import time
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol import metrics
from ciuic.formats.protocol.control import Control, Go, create_go, write_control
from ciuic.formats.protocol.heartbeat import encode
from ciuic.states import ControlPhase, Phase
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.goodput import failed_starts
from ciuic.supervisor.dashboard.channel import Channel
from ciuic.supervisor.dashboard.merge_patch import changes
from ciuic.supervisor.dashboard.node_history import NodeHistory
from ciuic.supervisor.dashboard.ranks import rank_map
from ciuic.supervisor.dashboard.snapshots import RunPageData, fleet
from ciuic.supervisor.report.curves import GrowingCurves
from ciuic.supervisor.view.last_poll import PollResult, RunSeen
from tests.supervisor.core.make import bare, failure, node, seen, worker
from tests.supervisor.dashboard.scenes import ask, history_of, look_at, page_of
from tests.supervisor.report.long_run import long_run
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.view.outputs import header_of, row_of, status_of

VALUES = st.recursive(
    st.integers() | st.text(max_size=3) | st.lists(st.integers() | st.none(), max_size=3),
    lambda inner: st.dictionaries(st.sampled_from("abcde"), inner, max_size=4),
    max_leaves=12,
)
PICTURES = st.dictionaries(st.sampled_from("abcdef"), VALUES | st.none(), max_size=5)


def merged(target, patch):
    """RFC 7386, as its pseudocode says it."""
    target = copy.deepcopy(target)
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            there = target.get(key)
            target[key] = merged(there if isinstance(there, dict) else {}, value)
        else:
            target[key] = value
    return target


def without_none(value):
    if isinstance(value, dict):
        return {key: without_none(item) for key, item in value.items() if item is not None}
    return value


@given(PICTURES, PICTURES)
def test_a_patch_makes_the_new_picture_of_the_old_one(old, new) -> None:
    patch = changes(old, new)
    assert without_none(merged(without_none(old), patch)) == without_none(new)
    assert changes(new, copy.deepcopy(new)) == {}


def test_who_follows_gets_each_change_once_and_who_is_too_late_the_whole() -> None:
    channel = Channel("boot")
    assert channel.whole(0.0) is None
    channel.show({"a": 1, "rows": {"x": {"step": 1, "name": "n"}}}, 1.0, 1.0)
    first = channel.whole(0.0)
    assert channel.whole(0.0) is first, "packed once, however many ask"
    channel.show({"a": 1, "rows": {"x": {"step": 2, "name": "n"}}}, 2.0, 2.0)
    version, [event] = channel.after(first.version, 0.0)
    assert json.loads(event.split(b"data: ")[1])["patch"] == {"rows": {"x": {"step": 2}}}
    assert channel.after(version, 0.0) == (version, ())
    channel.show({"a": 1, "rows": {"x": {"step": 2, "name": "n"}}}, 3.0, 3.0)
    assert channel.after(version, 0.0) == (version, ()), "nothing has changed but when it was seen"
    assert channel.of == 3.0
    for step in range(3, 100):
        channel.show({"a": 1, "rows": {"x": {"step": step, "name": "n"}}}, 2.0, 2.0)
    assert channel.after(version, 0.0) is None
    assert channel.after("other-3", 0.0) is None
    assert channel.after("", 0.0) is None


def read_curves(run):
    return GrowingCurves(run).poll(fold(JournalReader(run.journal).new()), math.inf)


def points(curves):
    return {
        name: {key: (one.low, one.high, one.count, pytest.approx(one.total)) for key, one in found.items()}
        for name, found in (*curves.points.items(), ("again", curves.undone))
    }


def test_curves_that_grow_are_those_of_the_report(root) -> None:
    """Bytes come in any portion, in the order of the generations; a resume takes steps back."""
    run = long_run(root, steps=3000, faults=6, spike_at=700)
    over = fold(JournalReader(run.journal).new())
    files = sorted(run.metrics.glob("*.jsonl"))
    whole = {path: path.read_bytes() for path in files}
    for path in files:
        path.unlink()
    growing = GrowingCurves(run)
    for path in files:
        for end in (1000, len(whole[path]) // 2 + 7, len(whole[path])):
            path.write_bytes(whole[path][:end])
            growing.poll(over)
    found, wanted = growing.poll(over), read_curves(run)
    assert points(found) == points(wanted)
    assert (found.width, found.rows, found.undone_rows) == (wanted.width, wanted.rows, wanted.undone_rows)
    assert found.points["loss"][700 // found.width].high == 77.5, "the spike stays"
    assert growing.behind == 0


def test_a_resume_takes_back_steps_that_were_drawn_already(root) -> None:
    run = bare_run(root)
    rows = [json.dumps({"step": step, "loss": float(step)}) + "\n" for step in range(1, 31)]
    run.metrics_of(1, 1).write_text("".join(rows))
    growing, begun = GrowingCurves(run), history_of("t-1", 1, at=1.0)
    assert growing.poll(begun).rows == 30
    resumed = history_of("t-1", 1, ev.GenerationResumed(attempt=1, generation=2, step=20), at=1.0)
    run.metrics_of(1, 2).write_text("".join(rows[20:25]))
    found = growing.poll(resumed)
    assert (found.rows, found.undone_rows) == (25, 10)
    assert sorted(found.undone) == list(range(21, 31))


def samples(*rows) -> str:
    """Each is a step and its loss, or None."""
    return "".join(
        json.dumps({"step": step, "steps": 1} | ({"loss": loss} if loss else {})) + "\n"
        for step, loss in rows
    )


@pytest.mark.parametrize("first", ["journal", "file"])
@pytest.mark.parametrize(
    "resume_row", [[], [(4, None)], [(4, 4.0)]], ids=["new", "stored", "stored with a loss"]
)
def test_a_scripts_curve_keeps_its_resume_step(root, first, resume_row) -> None:
    """It fails at step 7, which was not sampled, and resumes at step 4."""
    run, failed = bare_run(root), failure(step=7)
    run.metrics_of(1, 1).write_text(samples(*((step, float(step)) for step in range(1, 7))))
    growing, before = GrowingCurves(run), history_of("t-1", 1, failed, at=1.0)
    after = history_of("t-1", 1, failed, ev.GenerationResumed(attempt=1, generation=2, step=4), at=1.0)
    growing.poll(after if first == "journal" else before)
    for rows in (resume_row, [*resume_row, *((step, float(step)) for step in range(5, 10))]):
        run.metrics_of(1, 2).write_text(samples(*rows))
        growing.poll(after if first == "journal" else before)
    found, expected = growing.poll(after), {step: float(step) for step in range(1, 10)}
    assert {step: point.total for step, point in found.points["loss"].items()} == expected
    assert (found.rows, found.undone_rows) == (9, 3)
    assert {step: row["loss"] for step, row in metrics.merged(run).items()} == expected


def test_a_corrected_resume_step_gives_rows_back(root) -> None:
    run = bare_run(root)
    run.metrics_of(1, 1).write_text(samples(*((step, 1.0) for step in range(1, 7))))
    growing = GrowingCurves(run)
    for step in (2, 5):
        found = growing.poll(
            history_of("t-1", 1, ev.GenerationResumed(attempt=1, generation=2, step=step), at=1.0)
        )
        assert (max(found.points["loss"]), found.undone_rows) == (step, 6 - step)


def test_a_long_past_is_read_a_piece_at_a_time(root, monkeypatch) -> None:
    monkeypatch.setattr("ciuic.formats.protocol.metrics._BLOCK", 10_000)
    run = long_run(root, steps=3000, faults=6)
    over = fold(JournalReader(run.journal).new())
    breaths = []
    growing = GrowingCurves(run, lambda: breaths.append(1))
    growing.poll(over, 50_000)
    first = growing.behind
    assert first > 0
    assert 0 < len(breaths) <= 6
    while growing.behind:
        found = growing.poll(over, 50_000)
    assert points(found) == points(read_curves(run))


def unfolded(text: str) -> str:
    return "".join(
        letter * int(count) for part in text.split(";") if part for letter, count in [part.split(",")]
    )


def test_a_healthy_run_of_16384_ranks_is_a_few_bytes_but_for_the_names_of_its_nodes() -> None:
    seen = look_at("big", nodes=2048)
    shown = seen.shown
    found = rank_map(shown.observation, shown.verdict, shown.config)
    assert found["doing"] == "g,16384;"
    assert len(json.dumps({key: value for key, value in found.items() if key != "nodes"})) < 200


def test_the_map_tells_each_odd_rank_by_what_it_does() -> None:
    odd = {
        1: {"exit_code": 1},
        3: {"os_state": "T"},
        4: {"idle_s": 40.0},
        5: {"step": 90},
        6: {"exit_code": 0},
    }
    seen = look_at("r", nodes=2, size=4, odd=odd)
    nodes = list(seen.shown.observation.nodes)
    nodes[1] = replace(nodes[1], beat=replace(nodes[1].beat, workers=nodes[1].beat.workers[:3]))
    found = rank_map(
        replace(seen.shown.observation, nodes=tuple(nodes)), seen.shown.verdict, seen.shown.config
    )
    assert [unfolded(found["doing"])[rank] for rank in (0, 2, 3, 4, 5, 6, 7)] == list("ggzsben")
    assert unfolded(found["doing"])[1] in "xh", "failed, and suspected of it"
    assert unfolded(found["behind"]) == "000009" + "0?"
    assert unfolded(found["phase"]) == "-F-FFFF-"
    rows = {row[0]: row for row in found["rows"]}
    assert rows[4][1:] == ["n1", 1004, "s", "forward", 100, 40.4], "includes the age of the heartbeat"
    assert rows[7] == [7, "n1", None, "n", None, None, None]
    assert next(iter(rows)) == 1, "the worst first"


def test_a_program_that_reports_nothing_is_not_said_to_move() -> None:
    mute = {"step": 0, "phase": Phase.UNKNOWN, "idle_s": 900.0}
    shown = look_at("r", nodes=1, size=2, odd={0: mute, 1: mute}).shown
    found = rank_map(shown.observation, shown.verdict, shown.config)
    assert (unfolded(found["doing"]), unfolded(found["still"])) == ("uu", "??")
    assert found["rows"][0][3:] == ["u", "unknown", None, None]


def test_every_failure_counts_whether_it_was_recovered_from_or_not() -> None:
    again = ev.GenerationIntended(attempt=1, generation=2, members=("n0", "n1"), reason="x")
    twice = history_of("r", 2, failure(), again, failure(generation=2), at=1.0)
    picture = row_of(look_at("r", history=twice))
    assert (picture["faults"], len(failed_starts(twice))) == (2, 2)


def test_that_no_alert_has_arrived_is_said_on_the_page() -> None:
    queued = ev.AlertQueued(id="1", key="k", severity="warning", title={}, text={"en": "x", "zh": "x"})
    refused = ev.AlertFailed(id="1", errcode=93000, reason="invalid key", permanent=True)
    never_tried = header_of(look_at("r", history=history_of("r", 2, queued, refused, at=1.0)))
    assert (never_tried["alerts_off"], never_tried["notes"]) == (True, [])
    lost = history_of("r", 2, queued, ev.AlertTried(id="1"), refused, at=1.0)
    notes = header_of(look_at("r", history=lost))["notes"]
    assert ["No alert of this run" in english for english, _ in notes] == [True]
    assert header_of(look_at("r"))["notes"] == []


def test_a_run_that_trains_and_saves_nothing_says_so_first() -> None:
    failed = ev.SaveFailed(attempt=1, generation=1, step=9, cause="disk-full", reason="no space left")
    shown = header_of(look_at("r", history=history_of("r", 2, failed, at=1000.0)))
    assert (shown["group"], shown["verdict"]) == ("watch", "unsaved")
    [(_, reason, _)] = shown["conditions"]
    assert [("no space left" in words) for words in reason] == [True, True]
    assert shown["since"] == 1000.0
    assert "Free space" in shown["next"][0]


def test_what_a_reader_should_do_follows_from_state_and_verdict() -> None:
    trains = look_at("r")
    assert row_of(trains)["group"] == "ok"
    hung = look_at("r", odd={number: {"idle_s": 1e5} for number in range(16)})
    assert hung.shown.verdict.failed
    assert row_of(hung)["group"] == "bad"
    recovering = history_of("r", 2, failure(), ev.StateChanged(state="recovering", reason="x"), at=1.0)
    assert row_of(RunSeen(run="r", history=recovering))["group"] == "acting"
    over = history_of("r", 2, ev.StateChanged(state="failed", reason="x"), at=1.0)
    assert row_of(replace(hung, history=over))["group"] == "needs"


def test_the_picture_of_a_run_is_json_in_both_languages_with_its_incidents(root) -> None:
    run = long_run(root, steps=500, faults=3, words="\x1b[31mred\x1b[0m words")
    over = fold(JournalReader(run.journal).new())
    picture = RunPageData(run, lambda: None).build(RunSeen(run=run.run_id, history=over))
    text = json.dumps(picture, allow_nan=False)
    assert "\\u001b" not in text
    assert "[31m" not in text
    assert len(picture["incidents"]) == 3
    assert all(len(item["reason"]) == 2 for item in picture["incidents"].values())
    assert picture["incidents"]["1.1"]["restart_s"] is not None
    assert picture["head"]["state"] == "completed"
    assert picture["life"]["end"] == over.state_at
    assert "ranks" not in picture, "there are none any more"
    loss = picture["curves"]["series"]["loss"]
    assert math.isclose(loss["499"][0], read_curves(run).points["loss"][499].low, rel_tol=1e-4)


def test_page_and_status_say_the_same_of_a_run_whose_checkpoints_are_gone() -> None:
    """Its new job found none that can be used, and did no step: it stands where it was last seen."""
    saved = ev.CheckpointSeen(step=699, attempt=1, generation=1)
    again = ev.AttemptIntended(attempt=2, tag="u", reason="asked to resume")
    refused = failure(attempt=2, step=0)
    past = history_of("r", 2, saved, again, refused, ev.StateChanged(state="failed", reason="x"), at=1.0)
    nodes = tuple(node(number, worker(number, step=0), attempt=2) for number in range(2))
    now, config = time.time(), config_of()
    for observation in (seen(*nodes, attempt=2, resume_step=None), seen(bare(0, attempt=2), attempt=2)):
        verdict = judge(observation, past, config, now)
        shown = PollResult(at=now, observation=observation, verdict=verdict, actions=(), config=config)
        line = row_of(RunSeen(run="r", history=past, shown=shown))
        facts = status_of(past, observation, verdict, config, now)
        assert (line["step"], line["saved"]) == (699, None)
        assert (facts["step"], facts["newest_checkpoint"]) == (699, None)


def test_a_run_that_was_over_before_the_supervisor_came_keeps_step_and_size(root) -> None:
    """Cancelled before its first checkpoint: the journal alone knows neither. One that cannot be read hides no other."""
    run, broken = bare_run(root, "r"), bare_run(root, "broken")
    broken.config.write_text("[run")
    write_control(run, Control(attempt=1, generation=1, phase=ControlPhase.PREPARE))
    run.attempt(1).beats.mkdir(parents=True)
    run.attempt(1).resume(1).write_text(json.dumps({"version": 1, "step": 0}))
    create_go(run, Go(attempt=1, generation=1, members=("n0",), master="n0", port=4000))
    run.attempt(1).beat("n0").write_bytes(encode(node(0, worker(0, step=12), worker(1, step=12)).beat))
    over = history_of("r", 1, ev.StateChanged(state="cancelled", reason="asked"), at=1.0)
    runs = [RunSeen(run=name, history=over) for name in ("broken", "r")]
    with page_of(root, lambda: runs) as (_, port):
        _, _, body = ask(port, "/picture")
    rows = json.loads(body)["picture"]["rows"]
    assert (rows["r"]["step"], rows["r"]["nodes"], rows["r"]["ranks"]) == (12, 1, 2)
    assert rows["broken"]["state"] == "cancelled"


def test_a_row_of_all_runs_changes_by_what_moved() -> None:
    before = fleet([look_at("a", step=100), look_at("b", step=5)])
    after = fleet([look_at("a", step=101), look_at("b", step=5)])
    patch = changes(before, after)
    assert patch["rows"]["a"]["step"] == 101
    assert len(json.dumps(patch["rows"]["a"])) < 250, "and not the whole row"


def test_the_track_of_a_node_is_the_worst_of_its_ranks_while_the_nodes_stay() -> None:
    track = NodeHistory()
    track.add(replace(look_at("r", size=4).shown, at=100.0))
    track.add(replace(look_at("r", size=4, odd={5: {"idle_s": 40.0}, 6: {"step": 50}}).shown, at=110.0))
    assert track.picture() == {"nodes": ["n0", "n1"], "columns": {"100": "g,2;", "110": "g,1;s,1;"}}
    track.add(replace(look_at("r", nodes=3, size=4).shown, at=120.0))
    assert track.picture() == {"nodes": ["n0", "n1", "n2"], "columns": {"120": "g,3;"}}


def test_old_columns_of_the_track_are_joined_and_keep_what_was_odd() -> None:
    track, fine, odd = (
        NodeHistory(),
        look_at("r", size=4).shown,
        look_at("r", size=4, odd={5: {"idle_s": 40.0}}).shown,
    )
    for number in range(4000):
        track.add(replace(odd if number == 3000 else fine, at=120_000.0 + 10 * number))
    columns = track.picture()["columns"]
    assert len(columns) == 120 + 240, "twenty minutes as they were seen, eight hours before them"
    assert {at for at, letters in columns.items() if letters != "g,2;"} == {"150000"}
    assert columns["150000"] == "g,1;s,1;"
    track.add(replace(look_at("r", nodes=1, size=1).shown, at=200_000.0))
    assert track.picture()["columns"] == {"200000": "g,1;"}, "other nodes, another map"


def test_a_start_that_was_ordered_is_told_in_the_readers_language() -> None:
    ordered = ev.GenerationIntended(attempt=1, generation=2, members=("n0", "n1"), reason="x")
    seen = look_at("r", history=history_of("r", 2, ordered, at=1.0))
    assert row_of(seen)["reason"] == [
        "generation 2 of attempt 1 was requested",
        "已请求启动第 1 次尝试的第 2 代",
    ]


def test_the_evidence_is_that_of_the_failure_in_the_headline() -> None:
    old, new = failure(lines=("old words",)), failure(generation=2, reason="killed", lines=("new words",))
    past = history_of("r", 2, old, new, ev.StateChanged(state="recovering", reason="killed"), at=1000.0)
    told = str(header_of(replace(look_at("r"), history=past))["output"])
    assert "new words" in told
    assert "old words" not in told
