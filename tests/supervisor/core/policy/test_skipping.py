"""Which failures get a batch, when its skip is offered, made or refused, and how a hang in the loader is judged."""

import json
from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.own_error import LOADER_HANG
from ciuic.formats.journal.replay import fold
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.batch import Batch
from ciuic.formats.protocol.evidence import Frame, NodeEvidence, Thread, WorkerEvidence
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message
from ciuic.states import JobState, Phase
from ciuic.supervisor.core.detect.causes import cause_in
from ciuic.supervisor.core.detect.evidence import digest, loading_ranks
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.batches import batch_line, way_on
from ciuic.supervisor.core.messages.checks import lasting
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.batches import batch_of
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import QueueReading, ResumeFacts
from ciuic.supervisor.core.policy import warnings
from ciuic.supervisor.core.policy.resuming import _advice
from ciuic.supervisor.core.policy.rollback import stop_or_go
from tests.supervisor.core.detect.test_stalls import HUNG, STALLED, Run
from tests.supervisor.core.make import BEGUN, NOW, bare, events, exit_of, failure, history, seen
from tests.supervisor.core.policy.test_decide import CONFIG, act, names, only
from tests.supervisor.core.policy.test_snapshots import SAVED, look, story
from tests.supervisor.core.world import small_config

BATCH = Batch(rank=1, step=58, training="t", indices=(4, 5), count=2, shapes="x 2×9", can_skip=True)
LONG = replace(BATCH, usual="x 2×3", larger=True)
STOPPED = (
    ev.StateChanged(state="failed", reason=""),
    ev.AttemptEnded(attempt=1, job_state="ended-cancelled", reason=""),
)


def failing(batch=BATCH, phase="forward", **changes):
    return failure(step=57, limits={"phase": phase, **({"batch": vars(batch)} if batch else {})}, **changes)


def twice(failed):
    return story(failed, ("memory", 57, failed))


@pytest.mark.parametrize(
    ("changes", "batch", "named"),
    [
        ({}, BATCH, True),
        ({}, replace(BATCH, step=59, reading=True), True),
        ({}, replace(BATCH, step=57), False),
        ({}, replace(BATCH, step=59), False),
        ({"phase": Phase.OPTIMIZER}, BATCH, False),
        ({"phase": Phase.EVALUATE}, BATCH, False),
        ({"code": -9, "exception_type": ""}, BATCH, False),
        ({"exception_type": "OSError", "exception_text": "[Errno 116] Stale file handle"}, BATCH, False),
    ],
)
def test_only_a_failure_in_a_pass_that_may_recur_gets_its_batch(changes, batch, named):
    values = {"code": 1, "step": 57, "exception_type": "ValueError", "exception_text": "bad", **changes}
    ended = exit_of(1, batch=json.dumps(vars(batch)), **values)
    verdict = judge(seen(exits=(ended,)), history(), CONFIG, NOW)
    assert verdict.failed
    assert Batch.of(verdict.limits.get("batch")) == (batch if named else None)


def test_the_retry_takes_the_usual_shapes_from_the_first_failure():
    ended = exit_of(1, 1, step=57, exception_type="ValueError", batch=json.dumps(vars(BATCH)))
    past = history(*story(failing(LONG), ("memory", 57, failing()))[:-1])
    verdict = judge(look(generation=2, exits=(ended,)), past, CONFIG, NOW)
    line = batch_line(failure(limits=verdict.limits))
    assert line == "rank 1 was training on its batch of step 58 (samples 4, 5; x 2×9; usually x 2×3)"


@pytest.mark.parametrize("value", [None, [], {}, {"step": "7"}, {"step": 0}])
def test_a_damaged_record_names_no_batch(value):
    assert Batch.of(value) is None
    assert Batch.of({"step": 7, "indices": "x", "later": 1}) == Batch(step=7)


@pytest.mark.parametrize(
    ("failed", "words"),
    [
        (failing(), "--skip-batch"),
        (failing(LONG, cause="gpu-oom"), "--skip-batch"),
        (failing(cause="gpu-oom"), ""),
        (failing(cause="import"), ""),
        (failing(cause="dataloader", entry="loader-worker-died"), ""),
        (failing(replace(BATCH, step=1)), ""),
        (failing(replace(BATCH, can_skip=False)), ""),
        (failing(None), ""),
        (failing(None, "save"), "or its data, then continue from step 50"),
        (failing(None, "evaluate"), "or its data, then continue from step 50"),
    ],
)
def test_a_skip_is_offered_and_made_automatically_only_where_it_may_help(failed, words):
    past = history(*twice(failed))
    way = way_on(past, failed, "ciuic", "r")
    assert (words in way, bool(way), "--skip-batch" in way) == (True, bool(words), words == "--skip-batch")
    allowed = small_config(supervisor={"max_skipped_batches": 1})
    assert ("BoundsSet" in names(act(past, look(generation=2), allowed))) == (words == "--skip-batch")
    assert "BoundsSet" not in names(act(past, look(generation=2)))


def test_an_automatic_skip_follows_the_retry_and_is_made_once():
    allowed = small_config(supervisor={"max_skipped_batches": 5, "backoff_s": 0.0, "max_failures": 2})
    assert "BoundsSet" not in names(act(history(SAVED, failing()), look(), allowed))
    past = twice(failing())
    past.append(only(act(history(*past), look(generation=2), allowed), ev.BoundsSet))
    assert "Prepare" in names(act(history(*past), look(generation=2), allowed))
    past += story(failing(), *[("memory", 57, failing())] * 3)[5:]
    assert not {"BoundsSet", "Prepare"} & {*names(act(history(*past), look(generation=4), allowed))}
    assert "although it was skipped" in way_on(history(*past), past[-1], "ciuic", "r")


def resume(*past):
    request = Request(id="1", kind=RequestKind.RESUME, by="li", args={"skip_batch": True})
    ended = QueueReading(state=JobState.ENDED_CANCELLED)
    return act(history(*past), look(bare(0), bare(1), generation=2, job=ended, requests=(request,)))


def test_a_requested_skip_is_recorded_before_the_resume_and_stays_in_the_summary():
    past = [*twice(failing(replace(BATCH, window=(8, 16)))), *STOPPED]
    action = only(resume(*past), ev.BoundsSet)
    assert action.skip_windows == ((8, 16),)
    past.append(action)
    assert names(resume(*past)) == ["SetState", "Answer"]
    past += warnings.new_events(
        JudgeInput(observation=seen(), history=history(*past), config=CONFIG, now=NOW)
    )
    past.append(only(warnings.alerts(history(*past)), do.Tell).alert)
    past += [Warned(topic="other", reason="it passes"), ev.StateChanged(state="pending", reason="")]
    assert lasting(history(*past)).startswith(
        "the samples of step 58 are skipped on all ranks (requested by li;"
    )
    assert [item.topic for item in history(*past).unalerted] == ["other"]
    assert list(history(*past).warnings) == ["skip:1"]


@pytest.mark.parametrize(
    ("past", "why"),
    [
        (twice(failing(None, "save")), "in a save or an evaluation"),
        (twice(failing(None)), "no batch"),
        (twice(failing())[:-1], "did not stop at a failure"),
    ],
)
def test_an_impossible_skip_resumes_nothing(past, why):
    (answer,) = resume(*past, *STOPPED)
    assert not answer.ok
    assert why in answer.outcome


def process(*files, state="S"):
    frames = tuple(Frame(name="read", file=name, line=3) for name in files)
    return WorkerEvidence(rank=1, pid=1, os_state=state, threads=(Thread(name="main", frames=frames),))


WAITS = process("/lib/python3.11/queue.py", "/site-packages/torch/utils/data/dataloader.py", "train.py")
FETCH = "/site-packages/torch/utils/data/_utils/fetch.py"


@pytest.mark.parametrize(
    ("rank", "loader", "own"),
    [
        (WAITS, process("data.py", FETCH), True),
        (WAITS, process("data.py", FETCH, state="D"), False),
        (WAITS, process("/lib/python3.11/socket.py", "data.py", FETCH), False),
        (process("train.py"), process("data.py", FETCH), False),
    ],
)
def test_a_loader_that_waits_for_storage_or_the_network_is_not_to_blame(rank, loader, own):
    found = [NodeEvidence(node="n", attempt=1, generation=1, why="", workers=(rank,), loaders=(loader,))]
    assert loading_ranks(found) == ((1,) if own else ())
    assert "a loader worker of rank 1 in read (data.py:3)" in digest(found)["en"]


@pytest.mark.parametrize(
    ("grace", "hung_s", "loading", "kind"),
    [(120.0, 200, (1,), HUNG), (120.0, 200, (), STALLED), ("auto", 301, (1,), HUNG)],
)
def test_the_second_hang_in_the_loader_gets_no_longer_than_the_first(grace, hung_s, loading, kind):
    run, stuck = Run(hang_grace_s=grace), {"phase": Phase.DATA}
    assert run.pause(40, **stuck).kind is STALLED
    run.stacks(loading=(1,), batch=json.dumps(vars(replace(BATCH, step=11, reading=True))))
    assert run.pause(hung_s, **stuck).signature == LOADER_HANG
    first = run.history.failures[-1].verdict
    assert batch_of(first).indices == (4, 5)
    again = Run(hang_grace_s=grace)
    again.journal = [*again.journal, replace(again.journal[-1], body=replace(first, generation=0))]
    assert again.pause(hung_s - 40, **stuck).kind is STALLED
    again.stacks(loading=loading)
    assert again.pause(hung_s, **stuck).kind is kind


@pytest.mark.parametrize(("steps", "warns"), [((57, 57, 57), True), ((57, 57), False), ((56, 57, 57), False)])
def test_three_kills_at_one_place_are_a_warning(steps, warns):
    limits = {"exit_code": -9, "phase": "save"}
    kills = [failure(step=step, cause="signal", signature="", limits=limits) for step in steps]
    past = history(*story(kills[0], *(("memory", 57, item) for item in kills[1:])))
    found = list(warnings.new_events(JudgeInput(observation=seen(), history=past, config=CONFIG, now=NOW)))
    assert ["3 times in a row after step 57 (phase: save)" in item.reason for item in found] == [True] * warns


def test_a_checkpoint_that_the_framework_cannot_load_gets_no_advice_about_settings():
    facts = ResumeFacts(framework="lightning", obstacle="save_weights_only")
    advice = _advice(seen(resume=facts), history(), CONFIG)
    assert "add a ModelCheckpoint" in advice
    assert "foreign_glob" not in advice


def test_an_exception_that_begins_with_an_empty_line_is_the_programs_own():
    text = "\n    Some tensors share memory: [{'a', 'b'}].\n    Use `save_model`.\n    "
    lines = ("RuntimeError: ", *text.splitlines())
    ended = exit_of(1, 1, exception_type="RuntimeError", exception_text=text, last_lines=lines)
    assert judge(seen(exits=(ended,)), history(), CONFIG, NOW).cause == "traceback"


def test_setting_a_half_written_save_aside_is_no_sign_of_a_corrupt_checkpoint():
    note = Message("resume.set_aside", path="out/checkpoint-3", place="protected/incomplete/1")
    assert cause_in(f"OSError: {note}") != "checkpoint"
    assert cause_in("OSError: found the incomplete checkpoint out/checkpoint-3") == "checkpoint"


@pytest.mark.parametrize(("count", "saves", "stops"), [(2, True, False), (3, True, True), (3, False, False)])
def test_an_error_at_unknown_steps_stops_the_run_at_its_third_time(count, saves, stops):
    failed = failure(step=0, limits={"step_known": False})
    past = [SAVED] * saves
    for number in range(1, count + 1):
        past += [replace(BEGUN[3], generation=number), replace(failed, generation=number)]
    journal = [replace(item, time=100.0 * item.seq) for item in events(*BEGUN, *past)]
    assert (stop_or_go(fold(journal), past[-1], CONFIG) is not None) == stops
